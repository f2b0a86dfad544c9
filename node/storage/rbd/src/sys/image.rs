//! An RBD image. All methods block, except [`Image::submit`].

use std::{
    collections::BTreeMap,
    ffi::{CStr, c_int, c_void},
    ptr,
};

use pollux_disk::IoBuffer;
use rustix::io::Errno;

use super::{
    library::{CephLibrary, ConfigOption, Handle, Watcher, c_string, check, copy_string},
    rados::RadosPool,
};
use crate::io_protocol::{IoKind, IoRequest};

const FEATURE_LAYERING: u64 = 1 << 0;
const FEATURE_EXCLUSIVE_LOCK: u64 = 1 << 2;
const FEATURE_OBJECT_MAP: u64 = 1 << 3;
const FEATURE_FAST_DIFF: u64 = 1 << 4;
const FEATURE_DEEP_FLATTEN: u64 = 1 << 5;
const FEATURE_JOURNALING: u64 = 1 << 6;
/// The features of new images.
const FEATURES: u64 = FEATURE_LAYERING | FEATURE_EXCLUSIVE_LOCK | FEATURE_DEEP_FLATTEN;
/// With an object map, a read of a hole reaches no OSD, and so fences nothing. With a journal, librbd replays the
/// writes of a former client.
const UNSAFE_FEATURES: [(u64, &str); 2] = [(FEATURE_JOURNALING, "journaling"), (FEATURE_OBJECT_MAP, OBJECT_MAP)];
/// The name of the one unsafe feature that can be turned off without loss.
pub(crate) const OBJECT_MAP: &str = "object-map";
const LOCK_MODE_EXCLUSIVE: c_int = 0;
/// Far more than any version has.
const SETTINGS_MAX: c_int = 1024;
const WATCHERS_MAX: usize = 64;
const ID_BYTES_MAX: usize = 128;

/// An open image. Dropping it waits for its requests, and closes it.
pub(crate) struct Image {
    library: &'static CephLibrary,
    handle: Handle,
}

/// A request that librbd has.
struct SubmittedIo<F> {
    library: &'static CephLibrary,
    buffer: IoBuffer,
    done: F,
}

impl Image {
    pub(crate) fn create(pool: RadosPool, name: &str, size: u64) -> Result<(), Errno> {
        let name = c_string(name)?;
        // The cluster's default size of an object.
        let mut order = 0;
        // SAFETY: the pointers are valid for the call.
        check(unsafe { (pool.library.rbd_create2)(pool.handle, name.as_ptr(), size, FEATURES, &raw mut order) })
            .map(drop)
    }

    /// The names of all images, each followed by a zero byte.
    pub(crate) fn list(pool: RadosPool) -> Result<Vec<u8>, Errno> {
        let mut names = vec![0; 4096];
        loop {
            let mut length = names.len();
            // SAFETY: the library writes at most `length` bytes, and stores the length that it needs if that is more.
            match check(unsafe { (pool.library.rbd_list)(pool.handle, names.as_mut_ptr(), &raw mut length) }) {
                Ok(used) => {
                    names.truncate(used);
                    return Ok(names);
                }
                Err(Errno::RANGE) => names.resize(2 * length, 0),
                Err(errno) => return Err(errno),
            }
        }
    }

    pub(crate) fn remove(pool: RadosPool, name: &str) -> Result<(), Errno> {
        let name = c_string(name)?;
        // SAFETY: the string outlives the call.
        check(unsafe { (pool.library.rbd_remove)(pool.handle, name.as_ptr()) }).map(drop)
    }

    pub(crate) fn open(pool: RadosPool, name: &str) -> Result<Self, Errno> {
        let name = c_string(name)?;
        let mut handle = Handle::NULL;
        // SAFETY: the pointers are valid for the call; a null pointer names no snapshot.
        check(unsafe { (pool.library.rbd_open)(pool.handle, name.as_ptr(), &raw mut handle, ptr::null()) })?;
        Ok(Self { library: pool.library, handle })
    }

    /// Such a client does not count as one of its users.
    pub(crate) fn open_read_only(pool: RadosPool, name: &str) -> Result<Self, Errno> {
        let name = c_string(name)?;
        let mut handle = Handle::NULL;
        // SAFETY: the pointers are valid for the call. A null snapshot means the image itself.
        check(unsafe { (pool.library.rbd_open_read_only)(pool.handle, name.as_ptr(), &raw mut handle, ptr::null()) })?;
        Ok(Self { library: pool.library, handle })
    }

    pub(crate) fn rename(pool: RadosPool, from: &str, to: &str) -> Result<(), Errno> {
        let from = c_string(from)?;
        let to = c_string(to)?;
        // SAFETY: the strings outlive the call.
        check(unsafe { (pool.library.rbd_rename)(pool.handle, from.as_ptr(), to.as_ptr()) }).map(drop)
    }

    /// The address of a client that has it open.
    pub(crate) fn any_watcher(&self) -> Result<Option<String>, Errno> {
        let mut watchers = [Watcher { address: ptr::null_mut(), id: 0, cookie: 0 }; WATCHERS_MAX];
        let mut count = watchers.len();
        // SAFETY: the library stores at most `count` watchers, and their number. They are freed after the copy.
        unsafe {
            check((self.library.rbd_watchers_list)(self.handle, watchers.as_mut_ptr(), &raw mut count))?;
            let address = (count > 0).then(|| copy_string(watchers[0].address));
            (self.library.rbd_watchers_list_cleanup)(watchers.as_mut_ptr(), count);
            Ok(address)
        }
    }

    pub(crate) fn has_snapshots(&self) -> Result<bool, Errno> {
        let mut no_room = [0_u64; 0];
        let mut count = 0;
        // SAFETY: with a `count` of 0 the library stores no snapshot, only the room that it needs.
        match check(unsafe { (self.library.rbd_snap_list)(self.handle, no_room.as_mut_ptr().cast(), &raw mut count) }) {
            // That includes an entry that ends the list.
            Ok(_) | Err(Errno::RANGE) => Ok(count > 1),
            Err(errno) => Err(errno),
        }
    }

    pub(crate) fn disable_object_map(&self) -> Result<(), Errno> {
        let features = self.features()? & (FEATURE_OBJECT_MAP | FEATURE_FAST_DIFF);
        if features == 0 {
            return Ok(());
        }
        // SAFETY: the image is open.
        check(unsafe { (self.library.rbd_update_features)(self.handle, features, 0) }).map(drop)
    }

    /// Unlike its name, this is never reused.
    pub(crate) fn id(&self) -> Result<String, Errno> {
        let mut id = [0; ID_BYTES_MAX];
        // SAFETY: the library writes at most `id.len()` bytes.
        check(unsafe { (self.library.rbd_get_id)(self.handle, id.as_mut_ptr(), id.len()) })?;
        Ok(CStr::from_bytes_until_nul(&id).map_err(|_| Errno::RANGE)?.to_string_lossy().into_owned())
    }

    pub(crate) fn size(&self) -> Result<u64, Errno> {
        let mut size = 0;
        // SAFETY: the pointer is valid for the call.
        check(unsafe { (self.library.rbd_get_size)(self.handle, &raw mut size) })?;
        Ok(size)
    }

    /// Fails rather than shrink it.
    pub(crate) fn grow(&self, size: u64) -> Result<(), Errno> {
        extern "C" fn ignore_progress(_: u64, _: u64, _: *mut c_void) -> c_int {
            0
        }
        // SAFETY: the callback ignores its argument.
        check(unsafe { (self.library.rbd_resize2)(self.handle, size, false, ignore_progress, ptr::null_mut()) })
            .map(drop)
    }

    /// The settings of librbd that are in effect. The image and its pool can override those of the client.
    pub(crate) fn settings(&self) -> Result<BTreeMap<String, String>, Errno> {
        let mut count = SETTINGS_MAX;
        let mut options =
            vec![ConfigOption { name: ptr::null_mut(), value: ptr::null_mut(), source: 0 }; check(count)?];
        // SAFETY: the library fills at most `count` options with strings, and stores their number. They are freed after
        // the copy.
        unsafe {
            check((self.library.rbd_config_image_list)(self.handle, options.as_mut_ptr(), &raw mut count))?;
            let filled = &options[..check(count)?];
            let settings = filled.iter().map(|option| (copy_string(option.name), copy_string(option.value))).collect();
            (self.library.rbd_config_image_list_cleanup)(options.as_mut_ptr(), count);
            Ok(settings)
        }
    }

    fn features(&self) -> Result<u64, Errno> {
        let mut features = 0;
        // SAFETY: the pointer is valid for the call.
        check(unsafe { (self.library.rbd_get_features)(self.handle, &raw mut features) })?;
        Ok(features)
    }

    /// False for an image without that feature, to which the methods about its lock do not apply.
    pub(crate) fn has_exclusive_lock(&self) -> Result<bool, Errno> {
        Ok(self.features()? & FEATURE_EXCLUSIVE_LOCK != 0)
    }

    /// The name of a feature that it has, and that defeats the fence.
    pub(crate) fn unsafe_feature(&self) -> Result<Option<&'static str>, Errno> {
        let features = self.features()?;
        Ok(UNSAFE_FEATURES.iter().find(|(bit, _)| features & bit != 0).map(|(_, name)| *name))
    }

    /// The address of the client that has the lock.
    pub(crate) fn lock_owner(&self) -> Result<Option<String>, Errno> {
        let mut mode = 0;
        let mut owner = ptr::null_mut();
        let mut count = 1;
        // SAFETY: the library stores at most `count` strings, and their number. They are freed after the copy.
        unsafe {
            let listed = (self.library.rbd_lock_get_owners)(self.handle, &raw mut mode, &raw mut owner, &raw mut count);
            match check(listed) {
                Ok(_) if count == 1 => {}
                Ok(_) | Err(Errno::NOENT) => return Ok(None),
                Err(errno) => return Err(errno),
            }
            let address = copy_string(owner);
            (self.library.rbd_lock_get_owners_cleanup)(&raw mut owner, count);
            Ok(Some(address))
        }
    }

    pub(crate) fn break_lock(&self, owner: &str) -> Result<(), Errno> {
        let owner = c_string(owner)?;
        // SAFETY: the string outlives the call.
        check(unsafe { (self.library.rbd_lock_break)(self.handle, LOCK_MODE_EXCLUSIVE, owner.as_ptr()) }).map(drop)
    }

    /// A lock that is taken this way is not handed to another client that asks for it.
    pub(crate) fn lock(&self) -> Result<(), Errno> {
        // SAFETY: the image is open.
        check(unsafe { (self.library.rbd_lock_acquire)(self.handle, LOCK_MODE_EXCLUSIVE) }).map(drop)
    }

    pub(crate) fn unlock(&self) -> Result<(), Errno> {
        // SAFETY: the image is open.
        check(unsafe { (self.library.rbd_lock_release)(self.handle) }).map(drop)
    }

    /// Begins a request. `buffer` has the data of a write, or room for that of a read. `done` gets it back with the
    /// number of bytes that were read, on a thread of librbd, and must not block.
    pub(crate) fn submit<F>(&self, request: IoRequest, mut buffer: IoBuffer, done: F)
    where
        F: FnOnce(Result<usize, Errno>, IoBuffer) + Send + 'static,
    {
        let library = self.library;
        let IoRequest { kind, offset, bytes, .. } = request;
        let zeros = usize::try_from(bytes).expect("hosts have 64 bits");
        let length = buffer.len();
        // The data is on the heap, and does not move with its buffer.
        let data = buffer.as_mut_ptr();
        let submitted = Box::into_raw(Box::new(SubmittedIo { library, buffer, done }));
        let mut completion = Handle::NULL;
        // SAFETY: `submitted` keeps the buffer alive until `complete` runs, which librbd calls exactly once.
        let result = unsafe {
            let created = (library.rbd_aio_create_completion)(submitted.cast(), complete::<F>, &raw mut completion);
            assert_eq!(created, 0, "it only allocates memory");
            match kind {
                IoKind::Read => (library.rbd_aio_read)(self.handle, offset, length, data, completion),
                IoKind::Write => (library.rbd_aio_write)(self.handle, offset, length, data, completion),
                IoKind::Zero => (library.rbd_aio_write_zeroes)(self.handle, offset, zeros, completion, 0, 0),
            }
        };
        assert_eq!(result, 0, "librbd reports all errors through the completion");
    }
}

extern "C" fn complete<F: FnOnce(Result<usize, Errno>, IoBuffer)>(completion: Handle, submitted: *mut c_void) {
    // SAFETY: `submit` has leaked this box for this one call.
    let SubmittedIo { library, buffer, done } = *unsafe { Box::from_raw(submitted.cast::<SubmittedIo<F>>()) };
    // SAFETY: the completion is valid until it is released, and librbd has its own reference during the callback.
    let result = unsafe {
        let result = (library.rbd_aio_get_return_value)(completion);
        (library.rbd_aio_release)(completion);
        result
    };
    // Only a count of bytes can be too large.
    done(check(c_int::try_from(result).unwrap_or(0)), buffer);
}

impl Drop for Image {
    fn drop(&mut self) {
        // SAFETY: the image is open, and the handle is not used again. It is freed even after an error.
        unsafe { (self.library.rbd_close)(self.handle) };
    }
}
