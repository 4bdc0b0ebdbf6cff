//! Fast copies of long values.
//!
//! For more than 2 KiB, the `memcpy` of glibc uses `rep movsb`. On AMD processors, this takes five times as
//! long if the offset of the destination within its 4 KiB page is up to 63 bytes higher than that of the
//! source. The headers before a value cause such an offset.

/// Longest copy for which `memcpy` always uses vector instructions.
const PART_BYTES: usize = 2 << 10;

/// Appends `from` to `to`.
pub(crate) fn append(to: &mut Vec<u8>, from: &[u8]) {
    to.reserve(from.len());
    from.chunks(PART_BYTES)
        .for_each(|part| to.extend_from_slice(part));
}

/// Copies `from` to `to`. Panics if their lengths differ.
pub(crate) fn copy(to: &mut [u8], from: &[u8]) {
    assert_eq!(to.len(), from.len(), "lengths of source and destination");
    let parts = to.chunks_mut(PART_BYTES).zip(from.chunks(PART_BYTES));
    parts.for_each(|(to, from)| to.copy_from_slice(from));
}
