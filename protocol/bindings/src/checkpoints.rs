//! Converts checkpoints from and to hexadecimal digits, in which they cross the C API.

use obelysk_protocol::verifier::Checkpoint;

/// Reads a checkpoint that the caller trusts under this id.
pub(crate) fn read(id: &str, data: &str) -> Result<Checkpoint, String> {
    let invalid = |problem: String| format!("checkpoint {id} cannot be used: {problem}");
    let bytes = hex::decode(data).map_err(|error| invalid(error.to_string()))?;
    let checkpoint = Checkpoint::read(&bytes).map_err(|error| invalid(error.to_string()))?;
    // The bytes may come from anywhere, as long as the id does not.
    if !hex::encode(checkpoint.id()).eq_ignore_ascii_case(id) {
        return Err(invalid("its bytes are those of another".to_owned()));
    }
    Ok(checkpoint)
}

/// Returns whether these digits are those of any checkpoint.
pub(crate) fn is_intact(data: &str) -> bool {
    hex::decode(data).is_ok_and(|bytes| Checkpoint::read(&bytes).is_ok())
}

/// Returns a checkpoint's id and the bytes of its file.
pub(crate) fn write(checkpoint: &Checkpoint) -> [String; 2] {
    [
        hex::encode(checkpoint.id()),
        hex::encode(checkpoint.write()),
    ]
}
