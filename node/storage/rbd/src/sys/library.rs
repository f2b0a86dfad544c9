//! The functions of librados and librbd that Pollux calls, loaded at run time.

use std::ffi::{CStr, CString, c_char, c_int, c_void};

use libloading::Library;
use rustix::io::Errno;

/// It links librados, whose symbols are found through it.
const LIBRARY_NAME: &str = "librbd.so.1";

/// An opaque object of the libraries, which any thread may use.
#[derive(Clone, Copy)]
#[repr(transparent)]
pub(super) struct Handle(*mut c_void);

// SAFETY: the libraries synchronise all access to their objects.
unsafe impl Send for Handle {}
// SAFETY: as above.
unsafe impl Sync for Handle {}

impl Handle {
    pub(super) const NULL: Self = Self(std::ptr::null_mut());
}

/// `rbd_config_option_t`.
#[derive(Clone, Copy)]
#[repr(C)]
pub(super) struct ConfigOption {
    pub(super) name: *mut c_char,
    pub(super) value: *mut c_char,
    pub(super) source: c_int,
}

/// `rbd_image_watcher_t`.
#[derive(Clone, Copy)]
#[repr(C)]
pub(super) struct Watcher {
    pub(super) address: *mut c_char,
    pub(super) id: i64,
    pub(super) cookie: u64,
}

type Text = *const c_char;
type CompletionCallback = extern "C" fn(completion: Handle, argument: *mut c_void);
type ProgressCallback = extern "C" fn(done: u64, total: u64, argument: *mut c_void) -> c_int;

macro_rules! functions {
    ($($name:ident($($parameter:ty),*) $(-> $result:ty)?;)*) => {
        /// The entry points of both libraries.
        pub(crate) struct CephLibrary {
            $(pub(super) $name: unsafe extern "C" fn($($parameter),*) $(-> $result)?,)*
        }

        impl CephLibrary {
            /// Loads them for the rest of the process's life.
            pub(crate) fn load() -> Result<&'static Self, libloading::Error> {
                // SAFETY: the library's initialisers have no preconditions.
                let library = Box::leak(Box::new(unsafe { Library::new(LIBRARY_NAME) }?));
                Ok(Box::leak(Box::new(Self {
                    // SAFETY: the types are those of `librados.h` and `librbd.h`, and the library is never unloaded.
                    $($name: *unsafe { library.get(stringify!($name).as_bytes()) }?,)*
                })))
            }
        }
    };
}

functions! {
    rados_create2(*mut Handle, Text, Text, u64) -> c_int;
    rados_conf_set(Handle, Text, Text) -> c_int;
    rados_connect(Handle) -> c_int;
    rados_getaddrs(Handle, *mut *mut c_char) -> c_int;
    rados_buffer_free(*mut c_char);
    rados_blocklist_add(Handle, Text, u32) -> c_int;
    rados_mon_command(Handle, *const Text, usize, Text, usize, *mut *mut c_char, *mut usize, *mut *mut c_char, *mut usize) -> c_int;
    rados_wait_for_latest_osdmap(Handle) -> c_int;
    rados_ioctx_create(Handle, Text, *mut Handle) -> c_int;
    rados_ioctx_set_namespace(Handle, Text);
    rados_ioctx_get_id(Handle) -> i64;
    rados_set_pool_full_try(Handle);
    rados_get_last_version(Handle) -> u64;
    rados_read(Handle, Text, *mut u8, usize, u64) -> c_int;
    rados_write_full(Handle, Text, *const u8, usize) -> c_int;
    rados_remove(Handle, Text) -> c_int;
    rados_create_write_op() -> Handle;
    rados_write_op_assert_version(Handle, u64);
    rados_write_op_create(Handle, c_int, Text);
    rados_write_op_write(Handle, *const u8, usize, u64);
    rados_write_op_write_full(Handle, *const u8, usize);
    rados_write_op_operate(Handle, Handle, Text, *mut c_void, c_int) -> c_int;
    rados_release_write_op(Handle);

    rbd_create2(Handle, Text, u64, u64, *mut c_int) -> c_int;
    rbd_list(Handle, *mut u8, *mut usize) -> c_int;
    rbd_remove(Handle, Text) -> c_int;
    rbd_open(Handle, Text, *mut Handle, Text) -> c_int;
    rbd_open_read_only(Handle, Text, *mut Handle, Text) -> c_int;
    rbd_rename(Handle, Text, Text) -> c_int;
    rbd_update_features(Handle, u64, u8) -> c_int;
    rbd_snap_list(Handle, *mut c_void, *mut c_int) -> c_int;
    rbd_watchers_list(Handle, *mut Watcher, *mut usize) -> c_int;
    rbd_watchers_list_cleanup(*mut Watcher, usize);
    rbd_close(Handle) -> c_int;
    rbd_get_id(Handle, *mut u8, usize) -> c_int;
    rbd_get_size(Handle, *mut u64) -> c_int;
    rbd_get_features(Handle, *mut u64) -> c_int;
    rbd_resize2(Handle, u64, bool, ProgressCallback, *mut c_void) -> c_int;
    rbd_config_image_list(Handle, *mut ConfigOption, *mut c_int) -> c_int;
    rbd_config_image_list_cleanup(*mut ConfigOption, c_int);
    rbd_lock_get_owners(Handle, *mut c_int, *mut *mut c_char, *mut usize) -> c_int;
    rbd_lock_get_owners_cleanup(*mut *mut c_char, usize);
    rbd_lock_break(Handle, c_int, Text) -> c_int;
    rbd_lock_acquire(Handle, c_int) -> c_int;
    rbd_lock_release(Handle) -> c_int;
    rbd_aio_create_completion(*mut c_void, CompletionCallback, *mut Handle) -> c_int;
    rbd_aio_get_return_value(Handle) -> isize;
    rbd_aio_release(Handle);
    rbd_aio_read(Handle, u64, usize, *mut u8, Handle) -> c_int;
    rbd_aio_write(Handle, u64, usize, *const u8, Handle) -> c_int;
    rbd_aio_write_zeroes(Handle, u64, usize, Handle, c_int, c_int) -> c_int;
}

/// The libraries return a count, or a negative error number.
pub(super) fn check(result: c_int) -> Result<usize, Errno> {
    usize::try_from(result).map_err(|_| Errno::from_raw_os_error(-result))
}

pub(super) fn c_string(text: &str) -> Result<CString, Errno> {
    CString::new(text).map_err(|_| Errno::INVAL)
}

/// Copies a string that the libraries have returned.
///
/// # Safety
/// `text` must point to a string that ends with a zero byte.
pub(super) unsafe fn copy_string(text: *const c_char) -> String {
    // SAFETY: the caller vouches for it.
    unsafe { CStr::from_ptr(text) }.to_string_lossy().into_owned()
}
