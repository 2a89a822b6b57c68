//! Unpacks GGUF and ONNX files into temporary folders, and damages them for tests.

use obelysk_model::import::ImportError;
use obelysk_model::import::file::{self, FileFormat};
use obelysk_model::toy::Prng;
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// Returns the path of a file that `tests/formats/make_files.py` wrote.
pub fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../../tests/formats/files")
        .join(name)
}

/// Writes `bytes` to `path`, and returns the model folder that it unpacks to.
pub fn unpack(path: &Path, bytes: &[u8]) -> Result<TempDir, ImportError> {
    std::fs::write(path, bytes).unwrap();
    let folder = tempfile::tempdir().unwrap();
    file::unpack(path, FileFormat::of(path).unwrap(), folder.path())?;
    Ok(folder)
}

/// Asserts that the file is refused with a message that has its name and each of `phrases`.
pub fn assert_refused(path: &Path, bytes: &[u8], phrases: &[&str]) {
    let message = unpack(path, bytes).expect_err(phrases[0]).to_string();
    let name = path.to_str().unwrap();
    assert!(
        message.contains(name) && phrases.iter().all(|phrase| message.contains(phrase)),
        "{phrases:?}: {message}"
    );
}

/// Returns the offset of the first occurrence of `part`.
pub fn find(bytes: &[u8], part: &[u8]) -> usize {
    bytes
        .windows(part.len())
        .position(|window| window == part)
        .unwrap()
}

/// Returns `bytes` with `new` written at `offset`.
pub fn patched(bytes: &[u8], offset: usize, new: &[u8]) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    bytes[offset..offset + new.len()].copy_from_slice(new);
    bytes
}

/// Unpacks randomly damaged copies of a file, and calls `on_accepted` with the folder of each that
/// is accepted. `OBELYSK_MUTATIONS` sets their number.
pub fn unpack_mutations(path: &Path, bytes: &[u8], on_accepted: impl Fn(&Path)) {
    let count = std::env::var("OBELYSK_MUTATIONS").map_or(300, |text| text.parse().unwrap());
    let mut rng = Prng::new(42);
    let mut accepted = 0;
    for _ in 0..count {
        let mut damaged = bytes.to_vec();
        for _ in 0..rng.range(1, 3) {
            let byte = &mut damaged[rng.range(0, bytes.len() as i32 - 1) as usize];
            *byte = match rng.range(0, 4) {
                0 => 0,
                1 => u8::MAX,
                2 => byte.wrapping_add(1),
                3 => byte.wrapping_sub(1),
                _ => rng.range(0, 255) as u8,
            };
        }
        if let Ok(folder) = unpack(path, &damaged) {
            on_accepted(folder.path());
            accepted += 1;
        }
    }
    // Damaged weights are still a model, and a damaged structure is not.
    assert!(0 < accepted && accepted < count, "{accepted}");
}
