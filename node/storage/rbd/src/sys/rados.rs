//! A connection to Ceph, and the objects of one pool. All methods block.

use std::{
    ffi::{CStr, c_int},
    ptr, slice,
};

use rustix::io::Errno;

use super::library::{CephLibrary, Handle, c_string, check, copy_string};

const CREATE_EXCLUSIVE: c_int = 1;
const OPERATION_FULL_FORCE: c_int = 128;

/// One client, as the blocklist counts them.
#[derive(Clone, Copy)]
pub(crate) struct CephConnection {
    library: &'static CephLibrary,
    handle: Handle,
}

/// A namespace of a pool.
#[derive(Clone, Copy)]
pub(crate) struct RadosPool {
    pub(super) library: &'static CephLibrary,
    pub(super) handle: Handle,
}

impl CephConnection {
    /// Connects as `user`, such as `client.pollux`. Settings that this version does not have are skipped.
    pub(crate) fn open(library: &'static CephLibrary, user: &str, settings: &[(&str, &str)]) -> Result<Self, Errno> {
        let user = c_string(user)?;
        let mut handle = Handle::NULL;
        // SAFETY: the pointers are valid for the call.
        check(unsafe { (library.rados_create2)(&raw mut handle, c"ceph".as_ptr(), user.as_ptr(), 0) })?;
        for (name, value) in settings {
            let name = c_string(name)?;
            let value = c_string(value)?;
            // SAFETY: the handle is valid, and the strings outlive the call.
            match check(unsafe { (library.rados_conf_set)(handle, name.as_ptr(), value.as_ptr()) }) {
                Ok(_) | Err(Errno::NOENT) => {}
                Err(errno) => return Err(errno),
            }
        }

        // SAFETY: the handle is valid, and has not been connected.
        check(unsafe { (library.rados_connect)(handle) })?;
        Ok(Self { library, handle })
    }

    /// The address by which the servers know this client.
    pub(crate) fn address(self) -> Result<String, Errno> {
        let mut text = ptr::null_mut();
        // SAFETY: on success the library stores a string that it has allocated, which is freed after the copy.
        unsafe {
            check((self.library.rados_getaddrs)(self.handle, &raw mut text))?;
            let address = copy_string(text);
            (self.library.rados_buffer_free)(text);
            Ok(address)
        }
    }

    pub(crate) fn blocklist(self, address: &str, seconds: u32) -> Result<(), Errno> {
        let address = c_string(address)?;
        // SAFETY: the string outlives the call, which only reads it.
        check(unsafe { (self.library.rados_blocklist_add)(self.handle, address.as_ptr(), seconds) }).map(drop)
    }

    /// Returns the output of a command for the monitors, which is in JSON.
    pub(crate) fn monitor_command(self, command: &CStr) -> Result<Vec<u8>, Errno> {
        let commands = [command.as_ptr()];
        let mut output = ptr::null_mut();
        let mut length = 0;
        // SAFETY: the library stores a buffer of `length` bytes that it has allocated, or null. It is freed after the
        // copy. Null pointers decline the status text.
        unsafe {
            let result = (self.library.rados_mon_command)(
                self.handle,
                commands.as_ptr(),
                commands.len(),
                c"".as_ptr(),
                0,
                &raw mut output,
                &raw mut length,
                ptr::null_mut(),
                ptr::null_mut(),
            );
            let copy =
                if output.is_null() { Vec::new() } else { slice::from_raw_parts(output.cast(), length).to_vec() };
            (self.library.rados_buffer_free)(output);
            check(result).map(|_| copy)
        }
    }

    pub(crate) fn wait_for_latest_osd_map(self) -> Result<(), Errno> {
        // SAFETY: the handle is connected.
        check(unsafe { (self.library.rados_wait_for_latest_osdmap)(self.handle) }).map(drop)
    }

    /// In a full pool, its requests that need space fail instead of waiting, and the others go on.
    pub(crate) fn pool(self, name: &str, namespace: &str) -> Result<RadosPool, Errno> {
        let name = c_string(name)?;
        let namespace = c_string(namespace)?;
        let mut handle = Handle::NULL;
        // SAFETY: the pointers are valid for the calls, and the others follow only the success of the first.
        unsafe {
            check((self.library.rados_ioctx_create)(self.handle, name.as_ptr(), &raw mut handle))?;
            (self.library.rados_ioctx_set_namespace)(handle, namespace.as_ptr());
            (self.library.rados_set_pool_full_try)(handle);
        }
        Ok(RadosPool { library: self.library, handle })
    }
}

impl RadosPool {
    /// Ceph's number of the pool.
    pub(crate) fn id(self) -> i64 {
        // SAFETY: the handle is valid.
        unsafe { (self.library.rados_ioctx_get_id)(self.handle) }
    }

    /// Reads the start of an object, and returns the length. `None`: it does not exist.
    pub(crate) fn read(self, object: &str, buffer: &mut [u8]) -> Result<Option<usize>, Errno> {
        // To Ceph, a length of 0 means the whole object.
        assert!(!buffer.is_empty());
        let object = c_string(object)?;
        // SAFETY: the library writes at most `buffer.len()` bytes, and keeps no pointer.
        let read =
            unsafe { (self.library.rados_read)(self.handle, object.as_ptr(), buffer.as_mut_ptr(), buffer.len(), 0) };
        match check(read) {
            Err(Errno::NOENT) => Ok(None),
            result => result.map(Some),
        }
    }

    /// The version of the object after the last read or write through this pool. librbd uses a copy of the pool.
    pub(crate) fn last_version(self) -> u64 {
        // SAFETY: the handle is valid.
        unsafe { (self.library.rados_get_last_version)(self.handle) }
    }

    /// Overwrites a part of an object. That takes no more space, so it works even in a full pool.
    pub(crate) fn write_at(self, object: &str, offset: u64, data: &[u8]) -> Result<(), Errno> {
        // SAFETY: the operation is valid, and the library copies `data`.
        self.write_even_if_full(object, |operation| unsafe {
            (self.library.rados_write_op_write)(operation, data.as_ptr(), data.len(), offset);
        })
    }

    /// Executes the steps that `add_steps` adds to an operation, all or none.
    fn write_even_if_full(self, object: &str, add_steps: impl FnOnce(Handle)) -> Result<(), Errno> {
        let object = c_string(object)?;
        let library = self.library;
        // SAFETY: the operation is used only between its creation and its release, and the string outlives it.
        let result = unsafe {
            let operation = (library.rados_create_write_op)();
            add_steps(operation);
            let result = (library.rados_write_op_operate)(
                operation,
                self.handle,
                object.as_ptr(),
                ptr::null_mut(),
                OPERATION_FULL_FORCE,
            );
            (library.rados_release_write_op)(operation);
            result
        };
        check(result).map(drop)
    }

    /// Creates or replaces an object atomically.
    pub(crate) fn replace(self, object: &str, data: &[u8]) -> Result<(), Errno> {
        let object = c_string(object)?;
        // SAFETY: the library copies `data`, and keeps no pointer.
        check(unsafe { (self.library.rados_write_full)(self.handle, object.as_ptr(), data.as_ptr(), data.len()) })
            .map(drop)
    }

    /// Like [`Self::replace`], if the object has this version or, with `None`, does not exist. False otherwise.
    /// It works even in a full pool.
    pub(crate) fn replace_if(self, object: &str, version: Option<u64>, data: &[u8]) -> Result<bool, Errno> {
        let library = self.library;
        // SAFETY: the operation is valid, and the library copies `data`.
        let result = self.write_even_if_full(object, |operation| unsafe {
            match version {
                Some(version) => (library.rados_write_op_assert_version)(operation, version),
                None => (library.rados_write_op_create)(operation, CREATE_EXCLUSIVE, ptr::null()),
            }
            (library.rados_write_op_write_full)(operation, data.as_ptr(), data.len());
        });
        match result {
            Ok(()) => Ok(true),
            // It exists; it is newer; it is older; it is gone.
            Err(Errno::EXIST | Errno::RANGE | Errno::OVERFLOW | Errno::NOENT) => Ok(false),
            Err(errno) => Err(errno),
        }
    }

    /// Removes an object, if it exists.
    pub(crate) fn remove(self, object: &str) -> Result<(), Errno> {
        let object = c_string(object)?;
        // SAFETY: the string outlives the call.
        match check(unsafe { (self.library.rados_remove)(self.handle, object.as_ptr()) }) {
            Ok(_) | Err(Errno::NOENT) => Ok(()),
            Err(errno) => Err(errno),
        }
    }
}
