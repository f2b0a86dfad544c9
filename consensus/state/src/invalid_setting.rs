//! The error of values that validate themselves.

use alloc::string::String;

/// A setting, and why its value is invalid, with the accepted values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvalidSetting(pub &'static str, pub String);
