//! Reading and writing the fixed little-endian layouts.

use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// A malformed message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The message is truncated.
    #[error("truncated message: got {have} of {want} bytes")]
    Short {
        /// Minimum number of bytes needed.
        want: usize,
        /// Number of bytes available.
        have: usize,
    },
    /// The message has trailing bytes.
    #[error("message has {0} trailing bytes")]
    Long(usize),
    /// A field has an invalid value.
    #[error("invalid value in field {0}")]
    Field(&'static str),
}

/// Decodes fixed layouts from the front of a byte string.
pub struct Reader<'a> {
    bytes: &'a [u8],
}

impl<'a> Reader<'a> {
    /// Reads `bytes` from their start.
    pub const fn new(bytes: &'a [u8]) -> Self {
        Self { bytes }
    }

    /// The next `T`.
    ///
    /// # Errors
    /// [`DecodeError::Short`].
    pub fn take<T: FromBytes + KnownLayout + Immutable + Unaligned>(
        &mut self,
    ) -> Result<&'a T, DecodeError> {
        let have = self.bytes.len();
        let (value, rest) = T::ref_from_prefix(self.bytes)
            .map_err(|_| DecodeError::Short { want: size_of::<T>(), have })?;
        self.bytes = rest;
        Ok(value)
    }

    /// The next `count` of `T`.
    ///
    /// # Errors
    /// [`DecodeError::Short`].
    pub fn take_slice<T: FromBytes + KnownLayout + Immutable + Unaligned>(
        &mut self,
        count: usize,
    ) -> Result<&'a [T], DecodeError> {
        let have = self.bytes.len();
        let want = size_of::<T>().saturating_mul(count);
        let short = DecodeError::Short { want, have };
        if have < want {
            return Err(short);
        }
        let (value, rest) =
            <[T]>::ref_from_prefix_with_elems(self.bytes, count).map_err(|_| short)?;
        self.bytes = rest;
        Ok(value)
    }

    /// The next `len` bytes.
    ///
    /// # Errors
    /// [`DecodeError::Short`].
    pub fn take_bytes(&mut self, len: usize) -> Result<&'a [u8], DecodeError> {
        self.take_slice::<u8>(len)
    }

    /// True at the end.
    pub const fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// The remaining bytes.
    pub const fn rest(self) -> &'a [u8] {
        self.bytes
    }

    /// Checks that nothing is left.
    ///
    /// # Errors
    /// [`DecodeError::Long`].
    pub const fn finish(self) -> Result<(), DecodeError> {
        if self.bytes.is_empty() { Ok(()) } else { Err(DecodeError::Long(self.bytes.len())) }
    }
}

/// Encodes fixed layouts one after another.
#[derive(Default)]
pub struct Writer {
    bytes: Vec<u8>,
}

impl Writer {
    /// An empty writer with `capacity` bytes preallocated.
    pub fn with_capacity(capacity: usize) -> Self {
        Self { bytes: Vec::with_capacity(capacity) }
    }

    /// Appends `value`.
    pub fn put<T: IntoBytes + Immutable + ?Sized>(&mut self, value: &T) -> &mut Self {
        self.bytes.extend_from_slice(value.as_bytes());
        self
    }

    /// The bytes written so far, for patching in a length that is known only later.
    pub fn written(&mut self) -> &mut [u8] {
        &mut self.bytes
    }

    /// Returns the encoded bytes.
    pub fn finish(self) -> Vec<u8> {
        self.bytes
    }
}
