//! Connects to a pool with the settings on which safety depends, and checks that an image does not override them.

use rustix::io::Errno;

use crate::{
    access::CephAccess,
    error::{CephContext as _, RbdError},
    sys::{CephConnection, CephLibrary, Image, RadosPool},
};

/// The settings that an image or its pool could override.
const REQUIRED_IMAGE_SETTINGS: [(&str, &str); 4] = [
    // A write must be durable when it completes.
    ("rbd_cache", "false"),
    ("rbd_persistent_cache_mode", "disabled"),
    // librbd's entries of the blocklist expire in an hour, and cannot be extended.
    ("rbd_blocklist_on_break_lock", "false"),
    // A read fences its range only if it reaches the OSD that accepts writes.
    ("rbd_read_from_replica_policy", "default"),
];

/// They take precedence over the monitors' central configuration.
const CLIENT_SETTINGS: [(&str, &str); 10] = [
    // By default Ceph encrypts only the traffic with its monitors, and not the guests' data.
    ("ms_client_mode", "secure crc"),
    // The same policy, for the other objects.
    ("rados_replica_read_policy", "default"),
    // A request that has timed out could still take effect, after its successor.
    ("rados_osd_op_timeout", "0"),
    ("client_mount_timeout", "10"),
    ("keyring", ""),
    // Ceph logs a key that it cannot decode.
    ("log_file", ""),
    ("log_to_stderr", "false"),
    ("err_to_stderr", "false"),
    ("admin_socket", ""),
    // A host may have hundreds of workers.
    ("ms_async_op_threads", "1"),
];

/// A connection, and the pool that it was made for.
#[derive(Clone, Copy)]
pub(super) struct ConnectedPool {
    pub(super) connection: CephConnection,
    pub(super) objects: RadosPool,
    /// See [`CephAccess::is_unfenced`].
    pub(super) is_unfenced: bool,
}

pub(super) fn connect(access: &CephAccess) -> Result<ConnectedPool, RbdError> {
    let library = CephLibrary::load().map_err(|error| RbdError::Library(error.to_string()))?;
    let own_settings = [("mon_host", access.monitors.as_str()), ("key", access.key.0.as_str())];
    let settings = [&CLIENT_SETTINGS[..], &REQUIRED_IMAGE_SETTINGS, &own_settings].concat();
    let connection = match CephConnection::open(library, &format!("client.{}", access.user), &settings) {
        Err(Errno::TIMEDOUT) => return Err(RbdError::Unreachable),
        Err(Errno::ACCESS | Errno::PERM) => return Err(RbdError::Unauthenticated),
        opened => opened.context("connect with these monitors and this key")?,
    };

    let objects = match connection.pool(&access.pool, &access.namespace) {
        Err(Errno::NOENT) => return Err(RbdError::NoSuchPool),
        opened => opened.context("open the pool")?,
    };
    Ok(ConnectedPool { connection, objects, is_unfenced: access.is_unfenced })
}

impl ConnectedPool {
    pub(super) fn create_image(self, name: &str, size: u64) -> Result<(), RbdError> {
        match Image::create(self.objects, name, size) {
            Err(Errno::EXIST) => Err(RbdError::ImageExists),
            Err(Errno::NOENT) => Err(RbdError::NoSuchNamespace),
            Err(Errno::OPNOTSUPP) => Err(RbdError::ErasureCoded),
            created => created.context("create the image"),
        }
    }

    pub(super) fn open_image(self, name: &str) -> Result<Image, RbdError> {
        let image = match Image::open(self.objects, name) {
            Err(Errno::NOENT) => return Err(RbdError::NoSuchImage),
            opened => opened.context("open the image")?,
        };
        check_settings(&image)?;
        if let Some(feature) = image.unsafe_feature().context("read the image's features")? {
            return Err(RbdError::UnsafeFeature(feature.into()));
        }
        Ok(image)
    }
}

pub(super) fn check_settings(image: &Image) -> Result<(), RbdError> {
    let settings = image.settings().context("read the image's settings")?;
    for (name, required) in REQUIRED_IMAGE_SETTINGS {
        if let Some(found) = settings.get(name)
            && found != required
        {
            return Err(RbdError::UnsafeSetting { name: name.into(), found: found.clone(), required: required.into() });
        }
    }
    Ok(())
}
