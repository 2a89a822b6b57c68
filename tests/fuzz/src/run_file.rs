//! Fuzzes the parser of run files.

use obelysk_response::run_file::{RunError, RunReader, RunWriter};

const MAGIC_BYTES: usize = 14;
const HEAD_BYTES: usize = 5;
const HASH_BYTES: usize = 32;

/// Corrects the hash after each record, which a fuzzer could not guess.
fn with_hashes(data: &[u8]) -> Vec<u8> {
    let mut file = data.to_vec();
    let mut start = MAGIC_BYTES;
    while let Some([_, length @ ..]) =
        (file.get(start..)).and_then(<[u8]>::first_chunk::<HEAD_BYTES>)
    {
        let end = start + HEAD_BYTES + u32::from_le_bytes(*length) as usize;
        if end + HASH_BYTES > file.len() {
            break;
        }
        let hash = blake3::hash(&file[..end]);
        start = end + HASH_BYTES;
        file[end..start].copy_from_slice(hash.as_bytes());
    }
    file
}

/// Reads a file and writes it again.
fn rewrite(file: &[u8]) -> Result<Vec<u8>, RunError> {
    let (mut reader, header) = RunReader::open(file)?;
    let mut written = Vec::new();
    let mut writer = RunWriter::new(&mut written, &header)?;
    while let Some(item) = reader.next_item()? {
        writer.add(&item)?;
    }
    writer.finish()?;
    Ok(written)
}

/// Reads the input as a run file with the right hashes. Only the order of the model's files may change
/// when it is written again.
pub fn run_file(data: &[u8]) -> bool {
    let Ok(written) = rewrite(&with_hashes(data)) else {
        return false;
    };
    assert_eq!(written.len(), data.len());
    assert_eq!(rewrite(&written).ok(), Some(written));
    true
}
