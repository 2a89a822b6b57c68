//! Binds each permit (the authorisation of one proof with hidden weights) to a single Fiat-Shamir
//! seed. Proving a segment for two seeds under the same key would reuse its one-time pads and leak
//! its hidden values.

use super::HiddenError;
use obelysk_protocol::transcript::{Digest, Seed};
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::path::Path;

/// Subfolder of a model's folder with one file per permit used on this node. The registration's
/// proof limit bounds the number of files.
pub(super) const FOLDER: &str = "seeds";

/// Durably records `seed` as the seed of the permit whose id is `ticket`. Fails if a different seed
/// is already recorded.
pub fn bind_seed(model_folder: &Path, ticket: &Digest, seed: &Seed) -> Result<(), HiddenError> {
    let folder = model_folder.join(FOLDER);
    let path = folder.join(blake3::Hash::from(*ticket).to_hex().as_str());
    let record = || -> io::Result<Vec<u8>> {
        std::fs::create_dir_all(&folder)?;
        let mut file = File::options()
            .read(true)
            .append(true)
            .create(true)
            .open(&path)?;
        file.lock()?;
        let mut recorded = Vec::new();
        if file.read_to_end(&mut recorded)? == 0 {
            file.write_all(&seed.0)?;
            recorded.extend(seed.0);
        }
        // Sync an existing record too: the process that wrote it may have crashed before syncing.
        file.sync_all()?;
        [&*folder, model_folder]
            .into_iter()
            .try_for_each(|folder| File::open(folder)?.sync_all())?;
        Ok(recorded)
    };
    match record() {
        Ok(recorded) if recorded == seed.0 => Ok(()),
        Ok(_) => Err(HiddenError::SecondSeed),
        Err(source) => Err(HiddenError::Seeds {
            path: folder,
            source,
        }),
    }
}
