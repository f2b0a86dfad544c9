//! Serialises a [`Command`] as one flat enum of all kinds, the format that logs and nodes have used since before the
//! grouping.

use alloc::string::String;
use core::fmt;

use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{DeserializeSeed, EnumAccess, IntoDeserializer, VariantAccess, Visitor},
    forward_to_deserialize_any,
};
use strum::VariantNames;

use super::{
    AccessCommand, BackupCommand, ChaosCommand, Command, ImageCommand, NotifyCommand, RecycleBinCommand, VmCommand,
    VolumeCommand,
};

impl Serialize for Command {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // The encoding has only a command's own name, so a group is written as the command that it wraps.
        if let Self::Vm(command) = self {
            return command.serialize(serializer);
        }
        if let Self::Volume(command) = self {
            return command.serialize(serializer);
        }
        if let Self::Chaos(command) = self {
            return command.serialize(serializer);
        }
        if let Self::Access(command) = self {
            return command.serialize(serializer);
        }
        if let Self::Notify(command) = self {
            return command.serialize(serializer);
        }
        if let Self::Backup(command) = self {
            return command.serialize(serializer);
        }
        if let Self::RecycleBin(command) = self {
            return command.serialize(serializer);
        }
        if let Self::Image(command) = self {
            return command.serialize(serializer);
        }
        // No recursion: this is the inherent function that `#[serde(remote = "Self")]` derives.
        Self::serialize(self, serializer)
    }
}

impl<'de> Deserialize<'de> for Command {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_enum("Command", &[], CommandSerdeVisitor)
    }
}

/// Reads the name of the kind first, then the rest as the group that the kind belongs to.
struct CommandSerdeVisitor;

impl<'de> Visitor<'de> for CommandSerdeVisitor {
    type Value = Command;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a command")
    }

    /// Decodes a command. The encoding has only the command's own name, not its group, so the name decides the group.
    fn visit_enum<A: EnumAccess<'de>>(self, data: A) -> Result<Command, A::Error> {
        let (kind, content) = data.variant::<String>()?;
        let variant = PreReadSerdeVariant { kind, content };
        let in_group = |group: &[&str]| group.contains(&variant.kind.as_str());
        if in_group(VmCommand::VARIANTS) {
            VmCommand::deserialize(variant).map(Command::Vm)
        } else if in_group(VolumeCommand::VARIANTS) {
            VolumeCommand::deserialize(variant).map(Command::Volume)
        } else if in_group(ChaosCommand::VARIANTS) {
            ChaosCommand::deserialize(variant).map(Command::Chaos)
        } else if in_group(AccessCommand::VARIANTS) {
            AccessCommand::deserialize(variant).map(Command::Access)
        } else if in_group(NotifyCommand::VARIANTS) {
            NotifyCommand::deserialize(variant).map(Command::Notify)
        } else if in_group(BackupCommand::VARIANTS) {
            BackupCommand::deserialize(variant).map(Command::Backup)
        } else if in_group(RecycleBinCommand::VARIANTS) {
            RecycleBinCommand::deserialize(variant).map(Command::RecycleBin)
        } else if in_group(ImageCommand::VARIANTS) {
            ImageCommand::deserialize(variant).map(Command::Image)
        } else {
            // The derived inherent function again, for the kinds that are in no group.
            Command::deserialize(variant)
        }
    }
}

/// An enum whose kind has been read and whose content has not.
struct PreReadSerdeVariant<A> {
    kind: String,
    content: A,
}

impl<'de, A: VariantAccess<'de>> Deserializer<'de> for PreReadSerdeVariant<A> {
    type Error = A::Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, A::Error> {
        visitor.visit_enum(self)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map struct enum identifier ignored_any
    }
}

impl<'de, A: VariantAccess<'de>> EnumAccess<'de> for PreReadSerdeVariant<A> {
    type Error = A::Error;
    type Variant = A;

    fn variant_seed<V: DeserializeSeed<'de>>(self, seed: V) -> Result<(V::Value, A), A::Error> {
        let kind = seed.deserialize(self.kind.into_deserializer())?;
        Ok((kind, self.content))
    }
}
