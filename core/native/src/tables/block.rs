//! Verifies, decompresses and decodes the blocks of a table.
//!
//! This follows `table/format.cc` and `table/block_based/block.cc` in RocksDB's source.

use std::ops::Range;

use twox_hash::XxHash3_64;

use super::{Result, Unsupported, require};

/// Each stored block is followed by its compression type and a checksum.
const TRAILER_BYTES: usize = 1 + 4;
const NO_COMPRESSION: u8 = 0;
const LZ4_COMPRESSION: u8 = 4;
/// Mixes the compression type into the checksum (`ModifyChecksumForLastByte`).
const CHECKSUM_PRIME: u32 = 0x6b90_83d9;
/// Set in the number of restart points if the block ends with a hash index.
const HASH_INDEX_FLAG: u32 = 1 << 31;
/// Longer than record keys and property names. Shared prefixes could otherwise expand without bound.
const MAX_KEY_BYTES: usize = 256;
const TRUNCATED: Unsupported = Unsupported("a length exceeds its block");

/// The bytes that remain to be decoded.
pub struct Input<'a>(pub &'a [u8]);

impl<'a> Input<'a> {
    pub fn take(&mut self, length: usize) -> Result<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(length).ok_or(TRUNCATED)?;
        self.0 = rest;
        Ok(taken)
    }

    pub fn take_varint(&mut self) -> Result<usize> {
        let mut number = 0;
        // Seven groups are enough for any file, and a sum of a few such numbers cannot overflow.
        for group in 0..7 {
            let byte = self.take(1)?[0];
            number |= usize::from(byte & 0x7f) << (7 * group);
            if byte < 0x80 {
                return Ok(number);
            }
        }
        Err(Unsupported("a number is too large"))
    }

    pub fn take_with_length(&mut self) -> Result<&'a [u8]> {
        let length = self.take_varint()?;
        self.take(length)
    }

    /// Decodes a block handle. Returns the block's range in the file, including its trailer.
    pub fn take_handle(&mut self) -> Result<Range<usize>> {
        let offset = self.take_varint()?;
        Ok(offset..offset + self.take_varint()? + TRAILER_BYTES)
    }
}

/// Verifies the checksum of a stored block. Returns its data and its compression type.
pub fn verify_block(stored: &[u8]) -> Result<(&[u8], u8)> {
    let (data, [compression, checksum @ ..]) = stored
        .split_last_chunk::<TRAILER_BYTES>()
        .ok_or(TRUNCATED)?;
    let expected =
        XxHash3_64::oneshot(data) as u32 ^ u32::from(*compression).wrapping_mul(CHECKSUM_PRIME);
    // A fuzzer cannot guess checksums, and would never reach the decoders.
    let is_intact = u32::from_le_bytes(*checksum) == expected || cfg!(fuzzing);
    require(is_intact, "a block does not match its checksum")?;
    Ok((data, *compression))
}

/// Verifies a stored block, and appends its entries to `buffer`, which may grow to `max_bytes`.
pub fn unpack_block(stored: &[u8], buffer: &mut Vec<u8>, max_bytes: usize) -> Result<()> {
    let (data, compression) = verify_block(stored)?;
    let start = buffer.len();
    let mut input = Input(data);
    let length = match compression {
        NO_COMPRESSION => data.len(),
        LZ4_COMPRESSION => input.take_varint()?,
        _ => return Err(Unsupported("a block has an unknown compression")),
    };
    require(start + length <= max_bytes, "the blocks are too large")?;
    if compression == NO_COMPRESSION {
        buffer.extend_from_slice(data);
    } else {
        buffer.resize(start + length, 0);
        let written = lz4_flex::block::decompress_into(input.0, &mut buffer[start..]);
        require(
            written.ok() == Some(length),
            "a block cannot be decompressed",
        )?;
    }
    let entry_bytes = measure_entries(&buffer[start..]).ok_or(TRUNCATED)?;
    buffer.truncate(start + entry_bytes);
    Ok(())
}

/// Returns the length of a block without the restart points and the hash index at its end.
fn measure_entries(block: &[u8]) -> Option<usize> {
    let (rest, footer) = block.split_last_chunk()?;
    let footer = u32::from_le_bytes(*footer);
    let mut length = rest.len();
    if footer & HASH_INDEX_FLAG != 0 {
        let (rest, bucket_count) = rest.split_last_chunk()?;
        length = rest
            .len()
            .checked_sub(u16::from_le_bytes(*bucket_count).into())?;
    }
    length.checked_sub(4 * (footer & !HASH_INDEX_FLAG) as usize)
}

/// Calls `visit(key, range of the value)` for each entry of an unpacked block, other than an index.
pub fn visit_entries(
    block: &[u8],
    mut visit: impl FnMut(&[u8], Range<usize>) -> Result<()>,
) -> Result<()> {
    let mut input = Input(block);
    let mut key = Vec::new();
    while !input.0.is_empty() {
        let shared_bytes = input.take_varint()?;
        let own_bytes = input.take_varint()?;
        let value_bytes = input.take_varint()?;
        let is_valid = shared_bytes <= key.len() && shared_bytes + own_bytes <= MAX_KEY_BYTES;
        require(is_valid, "a key has an invalid length")?;
        key.truncate(shared_bytes);
        key.extend_from_slice(input.take(own_bytes)?);
        let value_start = block.len() - input.0.len();
        input.take(value_bytes)?;
        visit(&key, value_start..value_start + value_bytes)?;
    }
    Ok(())
}
