//! The outline of a device state: its sections, one for each device, in their order.
//!
//! Only QEMU knows the content of a section, but the frame around each one is readable:
//!
//! ```text
//!   magic, version ... 04 <id> <length> <name> <instance> <version>  ...content...  7e <id>   04 ...   7e <id>   00
//! ```
//! So a state that was cut short, or that belongs to another machine, is detected without loading it.

use memchr::memchr_iter;

use crate::blocks::Blocks;

/// The first bytes of every device state.
pub(crate) const MAGIC: &[u8] = b"QEVM";
/// QEMU's marks for the beginning of a whole section, for its end, and for the end of the state.
const FULL: u8 = 0x04;
const FOOTER: u8 = 0x7e;
const END: u8 = 0x00;
/// Length of an id, an instance and a version, in bytes.
const NUMBER: usize = 4;

/// The sections of a state: the number, name, instance and version of each.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outline(Vec<Section>);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Section {
    id: u32,
    pub(crate) name: String,
    instance_and_version: [u8; 2 * NUMBER],
}

/// The reason why bytes are no device state of the machine.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OutlineError {
    /// They do not begin with QEMU's mark.
    #[error("they do not begin as a device state does")]
    Beginning,
    /// No section, or the last one has no end.
    #[error("they end in the middle of a device")]
    End,
    /// They have a device that the machine did not have, or that comes in another order.
    #[error("they have a device {0} that was not there before")]
    Unknown(String),
}

impl Outline {
    /// The outline of `state`.
    ///
    /// # Errors
    /// See [`OutlineError`].
    pub fn of(state: &[u8]) -> Result<Self, OutlineError> {
        if !state.starts_with(MAGIC) {
            return Err(OutlineError::Beginning);
        }
        let sections: Vec<Section> = sections(state).into_iter().map(|(section, _)| section).collect();
        let last = sections.last().ok_or(OutlineError::End)?;
        let footer = state.len().checked_sub(NUMBER + 2).ok_or(OutlineError::End)?;
        if !ends(state, footer, last.id) || state.last() != Some(&END) {
            return Err(OutlineError::End);
        }
        Ok(Self(sections))
    }

    /// Checks that `other` is a state of the same machine. It may lack a section: a device without state to save has
    /// none.
    ///
    /// # Errors
    /// [`OutlineError::Unknown`].
    pub fn covers(&self, other: &Self) -> Result<(), OutlineError> {
        let mut known = self.0.iter();
        let unknown = other.0.iter().find(|section| !known.any(|it| it == *section));
        unknown.map_or(Ok(()), |section| Err(OutlineError::Unknown(section.name.clone())))
    }
}

/// The sections of a state in their order, each with its content. That of the last one goes to the end of the state.
pub(crate) fn sections(state: &[u8]) -> Vec<(Section, &[u8])> {
    let mut sections = Vec::<(Section, &[u8])>::new();
    // A picture on the guest's screen may look like anything.
    let from = Blocks::of(state).map_or(0, |blocks| blocks.end - NUMBER - 1);
    for footer in memchr_iter(FOOTER, &state[from..]).map(|at| from + at) {
        // The next section begins after the end of this one; any other byte with the value of an end mark is content.
        let next = footer + 1 + NUMBER;
        if let Some((section, content)) = section_at(state, next)
            && sections.last().is_none_or(|(last, _)| ends(state, footer, last.id))
            && sections.iter().all(|(before, _)| before.id != section.id)
        {
            if let Some((_, before)) = sections.last_mut() {
                *before = &before[..before.len().saturating_sub(state.len() - footer)];
            }
            sections.push((section, content));
        }
    }
    sections
}

/// Tells whether the section that ends there has this id.
fn ends(state: &[u8], footer: usize, id: u32) -> bool {
    state.get(footer) == Some(&FOOTER) && state.get(footer + 1..footer + 1 + NUMBER) == Some(&id.to_be_bytes()[..])
}

fn section_at(state: &[u8], at: usize) -> Option<(Section, &[u8])> {
    let rest = state.get(at..)?.strip_prefix(&[FULL])?;
    let (id, rest) = rest.split_first_chunk::<NUMBER>()?;
    let (length, rest) = rest.split_first()?;
    let (name, rest) = rest.split_at_checked(usize::from(*length))?;
    let (instance_and_version, content) = rest.split_first_chunk()?;
    let named = !name.is_empty() && name.iter().all(|byte| byte.is_ascii_graphic());
    let name = String::from_utf8(name.to_vec()).ok().filter(|_| named)?;
    Some((Section { id: u32::from_be_bytes(*id), name, instance_and_version: *instance_and_version }, content))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A state with these devices, each with content that looks like frames now and then.
    fn state(devices: &[(u32, &str)]) -> Vec<u8> {
        let mut state = [MAGIC, b"\0\0\0\x03\x07memory\x7e\0\0\0\x02"].concat();
        for (id, name) in devices {
            state.push(FULL);
            state.extend(id.to_be_bytes());
            state.push(u8::try_from(name.len()).unwrap());
            state.extend(name.as_bytes());
            state.extend([0, 0, 0, 0, 0, 0, 0, 1]);
            state.extend(b"\x7e\0\0\0\x09content\x04\0\x7e");
            state.push(FOOTER);
            state.extend(id.to_be_bytes());
        }
        state.push(END);
        state
    }

    #[test]
    fn devices_are_found_in_their_order() {
        // Buses come before what is on them, whatever their numbers.
        let outline = Outline::of(&state(&[(3, "timer"), (9, "PCIBUS"), (7, "0000:00:02.0/virtio-net")])).unwrap();
        assert_eq!(outline.0.iter().map(|it| it.id).collect::<Vec<_>>(), [3, 9, 7]);
    }

    #[test]
    fn a_picture_is_not_taken_for_a_device() {
        let devices = state(&[(3, "timer")]);
        let devices = &devices[devices.iter().position(|byte| *byte == FULL).unwrap()..];
        let with = |picture: &[u8]| Outline::of(&[&crate::blocks::tests::beginning(&[picture]), devices].concat());
        assert_eq!(with(&state(&[(8, "pixels")])).unwrap(), with(b"").unwrap());
    }

    #[test]
    fn what_is_cut_short_or_anothers_is_found_out() {
        let whole = state(&[(3, "timer"), (4, "cpu")]);
        for length in 0..whole.len() {
            assert!(Outline::of(&whole[..length]).is_err(), "{length} of {} bytes", whole.len());
        }
        let tried = Outline::of(&whole).unwrap();
        assert_eq!(tried.covers(&tried), Ok(()));
        assert_eq!(tried.covers(&Outline::of(&state(&[(4, "cpu")])).unwrap()), Ok(()), "a device may be silent");
        let other = Outline::of(&state(&[(3, "timer"), (5, "floppy")])).unwrap();
        assert_eq!(tried.covers(&other), Err(OutlineError::Unknown("floppy".into())));
    }
}
