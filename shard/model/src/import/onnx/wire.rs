//! Reads the Protocol Buffers wire format from a file, field by field.
//!
//! Generated decoders load a whole message, and here one message holds all weights. This reader
//! skips them and reports where they are.

use std::fs::File;
use std::io::{BufReader, Read as _};
use std::ops::Range;

/// Maximum number of values and string bytes that are read from a file. It bounds both time and
/// memory. The graph of BERT-large needs about 700,000.
const MAX_ITEMS: u64 = 1 << 23;
/// Maximum length of a name.
const MAX_STRING_BYTES: u64 = 4096;

/// Why a file does not parse.
pub(super) type Malformed = String;

/// One field of a message.
pub(super) struct Field {
    pub number: u64,
    pub value: Payload,
}

/// The value of a field.
pub(super) enum Payload {
    Varint(u64),
    Fixed32(u32),
    Fixed64,
    /// The location of a string, a nested message or a packed list.
    Bytes(Range<u64>),
}

/// A file of messages.
pub(super) struct Reader {
    file: BufReader<File>,
    position: u64,
    items_left: u64,
}

impl Reader {
    pub(crate) fn new(file: File) -> Self {
        Self {
            file: BufReader::new(file),
            position: 0,
            items_left: MAX_ITEMS,
        }
    }

    /// Reads the first field of `message`, and removes it from that range.
    pub(crate) fn next_field(
        &mut self,
        message: &mut Range<u64>,
    ) -> Result<Option<Field>, Malformed> {
        if message.is_empty() {
            return Ok(None);
        }
        let tag = self.varint(message)?;
        let value = match tag & 7 {
            0 => Payload::Varint(self.varint(message)?),
            1 => self.array::<8>(message).map(|_| Payload::Fixed64)?,
            2 => {
                let length = self.varint(message)?;
                Payload::Bytes(split_off(message, length)?)
            }
            5 => Payload::Fixed32(u32::from_le_bytes(self.array(message)?)),
            other => return Err(format!("a field has the unknown wire type {other}")),
        };
        let number = tag >> 3;
        Ok(Some(Field { number, value }))
    }

    pub(crate) fn string(&mut self, bytes: Range<u64>) -> Result<String, Malformed> {
        let length = bytes.end - bytes.start;
        if length > MAX_STRING_BYTES {
            return Err(format!("a name has {length} bytes"));
        }
        self.charge(length)?;
        let mut text = vec![0; length as usize];
        self.read_at(bytes.start, &mut text)?;
        String::from_utf8(text).map_err(|_| "a name is not UTF-8".to_owned())
    }

    /// Appends the values of a repeated integer field, which may be packed.
    pub(crate) fn integers(
        &mut self,
        value: Payload,
        list: &mut Vec<i64>,
    ) -> Result<(), Malformed> {
        match value {
            Payload::Varint(value) => list.push(value.cast_signed()),
            Payload::Bytes(mut packed) => {
                while !packed.is_empty() {
                    list.push(self.varint(&mut packed)?.cast_signed());
                }
            }
            Payload::Fixed32(_) | Payload::Fixed64 => {
                return Err("a list of integers has another type".to_owned());
            }
        }
        Ok(())
    }

    /// Counts `items` against the limit for the file.
    pub(crate) fn charge(&mut self, items: u64) -> Result<(), Malformed> {
        let left = self.items_left.checked_sub(items);
        self.items_left = left.ok_or("the graph is too large")?;
        Ok(())
    }

    fn varint(&mut self, range: &mut Range<u64>) -> Result<u64, Malformed> {
        self.charge(1)?;
        let mut value = 0;
        for shift in (0..64).step_by(7) {
            let [byte] = self.array(range)?;
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err("an integer has more than 64 bits".to_owned())
    }

    fn array<const N: usize>(&mut self, range: &mut Range<u64>) -> Result<[u8; N], Malformed> {
        let mut bytes = [0; N];
        self.read_at(split_off(range, N as u64)?.start, &mut bytes)?;
        Ok(bytes)
    }

    fn read_at(&mut self, offset: u64, out: &mut [u8]) -> Result<(), Malformed> {
        // A relative seek keeps the buffer.
        self.file
            .seek_relative(offset.wrapping_sub(self.position).cast_signed())
            .and_then(|()| self.file.read_exact(out))
            .map_err(|error| error.to_string())?;
        self.position = offset + out.len() as u64;
        Ok(())
    }
}

/// Removes the first `length` bytes from `range` and returns them.
fn split_off(range: &mut Range<u64>, length: u64) -> Result<Range<u64>, Malformed> {
    let left = range.end - range.start;
    if length > left {
        return Err(format!(
            "a field has {length} bytes, but only {left} remain"
        ));
    }
    range.start += length;
    Ok(range.start - length..range.start)
}
