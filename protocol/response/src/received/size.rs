//! Estimates the memory that parsing a response would take, so that readers can refuse it first.

/// The limit on the memory of all parsed chunks. JSON can take a hundred times its length.
pub const MAX_PARSED_BYTES: usize = 64 << 20;
/// The memory of a parsed value, and of an object's first members.
const VALUE_BYTES: usize = 32;
const OBJECT_BYTES: usize = 640;

/// Returns roughly how much memory JSON, or a stream of it, takes once it is parsed, without parsing it.
#[must_use]
pub fn parsed_size(json: &[u8]) -> usize {
    let mut size = VALUE_BYTES + json.len();
    let mut is_in_text = false;
    let mut bytes = json.iter().peekable();
    while let Some(byte) = bytes.next() {
        match byte {
            // No JSON text has a line break, and each line of a stream is parsed alone.
            b'\n' => {
                is_in_text = false;
                size += size_of::<&str>();
            }
            b'"' => is_in_text = !is_in_text,
            b'\\' => drop(bytes.next_if(|&&next| next != b'\n')),
            _ if is_in_text => {}
            b'{' => size += OBJECT_BYTES,
            b'[' => size += 4 * VALUE_BYTES,
            b',' | b':' => size += VALUE_BYTES,
            _ => {}
        }
    }
    size
}
