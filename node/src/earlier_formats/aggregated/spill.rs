//! Spills a segment's folded rows (the random combinations of its committed rows, which a node
//! keeps between the steps of mode 2's aggregated opening) to disk when memory is short.
//!
//! The temporary file is anonymous, so no other process reads it, and it is deleted when it is
//! dropped or the process exits.

use obelysk_model::fetch::space;
use obelysk_protocol::field::QM31;
use obelysk_shard::element_bytes;
use obelysk_shard::kernels::CommitKernels;
use std::fs::File;
use std::io::{self, Read as _, Seek as _, Write as _};
use std::path::Path;

/// Number of field elements converted at a time (1 MiB).
const CHUNK_ELEMENTS: usize = 1 << 16;

/// Folded rows stored on disk.
pub(super) struct SpillFile {
    file: File,
    /// Number of field elements in each row.
    row_lengths: Vec<usize>,
    /// Checked on reading, because a result computed from damaged rows would get this node
    /// quarantined (excluded as faulty).
    digest: blake3::Hash,
}

impl SpillFile {
    /// Writes rows to a new file in `folder`, unless that would fill its disk.
    pub(super) fn write<B: CommitKernels>(
        backend: &B,
        rows: &[B::Ext],
        folder: &Path,
    ) -> io::Result<Self> {
        let row_lengths: Vec<usize> = rows.iter().map(|row| backend.ext_len(row)).collect();
        let total_bytes = size_of::<QM31>() * row_lengths.iter().sum::<usize>();
        space::ensure(folder, total_bytes as u64).map_err(io::Error::other)?;
        let mut file = tempfile::tempfile_in(folder)?;
        let mut hasher = blake3::Hasher::new();
        let mut bytes = Vec::new();
        for row in rows {
            for chunk in backend.to_host(row).chunks(CHUNK_ELEMENTS) {
                bytes.clear();
                element_bytes::put_elements(&mut bytes, chunk);
                hasher.update(&bytes);
                file.write_all(&bytes)?;
            }
        }
        Ok(Self {
            file,
            row_lengths,
            digest: hasher.finalize(),
        })
    }

    /// Reads the rows back and verifies their digest.
    pub(super) fn read<B: CommitKernels>(&mut self, backend: &B) -> io::Result<Vec<B::Ext>> {
        self.file.rewind()?;
        let mut hasher = blake3::Hasher::new();
        let mut bytes = Vec::new();
        let mut rows = Vec::new();
        for &length in &self.row_lengths {
            let mut row = Vec::with_capacity(length);
            while row.len() < length {
                let count = CHUNK_ELEMENTS.min(length - row.len());
                bytes.resize(count * size_of::<QM31>(), 0);
                self.file.read_exact(&mut bytes)?;
                hasher.update(&bytes);
                row.extend(element_bytes::elements(&bytes).ok_or_else(damaged)?);
            }
            rows.push(backend.ext(row));
        }
        if hasher.finalize() == self.digest {
            Ok(rows)
        } else {
            Err(damaged())
        }
    }
}

fn damaged() -> io::Error {
    io::Error::other("the file is damaged")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeBackend;
    use obelysk_protocol::field::{ONE, ZERO};

    #[test]
    fn rows_round_trip_and_corruption_is_detected() {
        let folder = tempfile::tempdir().expect("folder");
        let backend = NodeBackend::default();
        let long_row: Vec<QM31> = std::iter::successors(Some(ZERO), |value| Some(*value + ONE))
            .take(2 * CHUNK_ELEMENTS)
            .collect();
        let rows = [long_row, vec![ONE; 4]];
        let mut file = SpillFile::write(
            &backend,
            &rows.clone().map(|row| backend.ext(row)),
            folder.path(),
        )
        .expect("written");
        assert_eq!(std::fs::read_dir(folder.path()).expect("lists").count(), 0);
        assert!(
            file.read(&backend)
                .expect("read")
                .iter()
                .map(|row| backend.to_host(row))
                .eq(rows)
        );
        file.file.rewind().expect("rewound");
        file.file.write_all(&[1]).expect("written");
        assert!(file.read(&backend).is_err());
    }
}
