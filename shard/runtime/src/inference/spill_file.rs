//! Provides the files for spilled matrix products, from which a text could be recovered.
//!
//! A file has no name, and is encrypted with AES-256-GCM under its own random key, which exists only
//! in memory. Nothing readable therefore outlives it, even after a crash. A record's nonce is its
//! offset, so a changed, moved or missing record fails to decrypt.

use obelysk_model::infer::products::{SpillDisk, SpillFile, TAG_BYTES};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::error::Unspecified;
use ring::rand::{SecureRandom as _, SystemRandom};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

/// Creates encrypted files in a model's folder.
pub(super) struct EncryptedDisk(PathBuf);

struct EncryptedFile {
    file: File,
    key: LessSafeKey,
}

fn failure(_: Unspecified) -> io::Error {
    io::ErrorKind::InvalidData.into()
}

fn nonce(offset: u64) -> Nonce {
    let mut bytes = [0; NONCE_LEN];
    bytes[..size_of::<u64>()].copy_from_slice(&offset.to_le_bytes());
    Nonce::assume_unique_for_key(bytes)
}

impl EncryptedDisk {
    pub(crate) fn new(folder: &Path) -> Self {
        Self(folder.to_owned())
    }

    fn create_file(&self) -> io::Result<EncryptedFile> {
        let mut key = [0; 32];
        SystemRandom::new().fill(&mut key).map_err(failure)?;
        // The model may have been removed, while others in its parent folder are still in use.
        let file = tempfile::tempfile_in(&self.0)
            .or_else(|error| tempfile::tempfile_in(self.0.parent().ok_or(error)?))?;
        Ok(EncryptedFile {
            file,
            key: LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &key).map_err(failure)?),
        })
    }
}

impl SpillDisk for EncryptedDisk {
    fn create(&self) -> io::Result<Box<dyn SpillFile>> {
        Ok(Box::new(self.create_file()?))
    }
}

impl SpillFile for EncryptedFile {
    fn write(&self, offset: u64, records: &[&[u8]]) -> io::Result<()> {
        let total = records.iter().map(|record| record.len() + TAG_BYTES).sum();
        let mut bytes = Vec::with_capacity(total);
        for record in records {
            let start = bytes.len();
            bytes.extend_from_slice(record);
            let nonce = nonce(offset + start as u64);
            let tag =
                (self.key).seal_in_place_separate_tag(nonce, Aad::empty(), &mut bytes[start..]);
            bytes.extend_from_slice(tag.map_err(failure)?.as_ref());
        }
        self.file.write_all_at(&bytes, offset)
    }

    fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset)?;
        let content = self.key.open_in_place(nonce(offset), Aad::empty(), buffer);
        content.map(drop).map_err(failure)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_are_encrypted_and_only_intact_ones_are_read() {
        const STORED_BYTES: usize = 64 + TAG_BYTES;
        let folder = tempfile::tempdir().unwrap();
        let spill = EncryptedDisk::new(folder.path()).create_file().unwrap();
        assert_eq!(folder.path().read_dir().unwrap().count(), 0);
        spill.write(0, &[&[7; 64][..]; 4]).unwrap();
        let offset = |record: usize| (record * STORED_BYTES) as u64;
        let is_readable = |record| {
            let mut buffer = [0; STORED_BYTES];
            let is_read = spill.read(offset(record), &mut buffer).is_ok();
            assert!(!is_read || buffer[..64] == [7; 64]);
            is_read
        };
        assert_eq!([0, 1, 2, 3].map(is_readable), [true; 4]);

        let mut first = [0; STORED_BYTES];
        spill.file.read_exact_at(&mut first, 0).unwrap();
        assert!(!first.windows(8).any(|bytes| bytes == [7; 8]));
        spill.file.write_all_at(&first, offset(1)).unwrap();
        spill.file.write_all_at(&[0; 8], offset(2)).unwrap();
        spill.file.set_len(offset(4) - 1).unwrap();
        assert_eq!([0, 1, 2, 3].map(is_readable), [true, false, false, false]);
    }
}
