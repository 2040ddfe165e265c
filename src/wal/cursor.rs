//! Reads the fields of a C structure in order. Every method returns `None` if too few bytes are left.

/// The bytes that have not been read yet.
pub(crate) struct Cursor<'a>(pub(crate) &'a [u8]);

impl<'a> Cursor<'a> {
    pub(crate) fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        self.0.split_off(..length)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N)?.try_into().ok()
    }

    pub(crate) fn u8(&mut self) -> Option<u8> {
        self.array().map(u8::from_ne_bytes)
    }

    pub(crate) fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_ne_bytes)
    }

    pub(crate) fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_ne_bytes)
    }

    pub(crate) fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_ne_bytes)
    }

    /// A 32-bit count, and that many items of `size` bytes.
    pub(crate) fn list(&mut self, size: usize) -> Option<impl Iterator<Item = Cursor<'a>> + use<'a>> {
        let count = self.u32()? as usize;
        Some(self.take(count.checked_mul(size)?)?.chunks(size).map(Cursor))
    }
}
