//! Rust declarations for the C interface in `api.rs`.

#![expect(non_camel_case_types, reason = "the names are checked against the C headers")]

use std::ffi::{c_char, c_int, c_uint, c_void};

use libc::FILE;

/// On x86-64 and AArch64 a `va_list` argument is passed as a pointer.
pub(super) type va_list = *mut c_void;

macro_rules! c_api {
    (
        opaque { $($opaque:ident,)* }
        constants { $($constant:ident: $constant_type:ty = $value:expr;)* }
        structs { $($struct:ident { $($field:ident: $field_type:ty,)* })* }
        callbacks { $(fn $callback:ident($($parameter:ident: $parameter_type:ty),*);)* }
        functions { $(fn $function:ident($($name:ident: $type:ty),*) $(-> $result:ty)?;)* }
    ) => {
        $(#[repr(C)] pub(super) struct $opaque([u8; 0]);)*
        $(pub(super) const $constant: $constant_type = $value;)*
        $(#[repr(C)] pub(super) struct $struct { $(pub(super) $field: $field_type,)* })*
        $(impl Default for $struct {
            fn default() -> Self {
                // SAFETY: the fields are integers, booleans and raw pointers, which may be zero.
                unsafe { std::mem::zeroed() }
            }
        })*
        $(pub(super) type $callback = unsafe extern "C" fn($($parameter: $parameter_type),*);)*
        unsafe extern "C" {
            $(pub(super) fn $function($($name: $type),*) $(-> $result)?;)*
        }
    };
}

include!("api.rs");
