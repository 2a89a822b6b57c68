//! One seed for each permit: segments that are proved for two seeds under one key give their values away.

use super::HiddenError;
use obelysk_protocol::transcript::{Digest, Seed};
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::path::Path;

/// In a model's folder: a file for each permit that was worked on here, so no more than the registration has proofs.
pub(super) const FOLDER: &str = "seeds";

/// Notes on disk that the segments of the permit with this ticket are proved for this seed, unless another one is noted.
pub(crate) fn bind_seed(model: &Path, ticket: &Digest, seed: &Seed) -> Result<(), HiddenError> {
    let folder = model.join(FOLDER);
    let path = folder.join(blake3::Hash::from(*ticket).to_hex().as_str());
    let noted = || -> io::Result<Vec<u8>> {
        std::fs::create_dir_all(&folder)?;
        let mut file = File::options().read(true).append(true).create(true).open(&path)?;
        file.lock()?;
        let mut noted = Vec::new();
        if file.read_to_end(&mut noted)? == 0 {
            file.write_all(&seed.0)?;
            noted.extend(seed.0);
        }
        // Also what was there: whoever wrote it may have ended before this.
        file.sync_all()?;
        [&*folder, model].into_iter().try_for_each(|folder| File::open(folder)?.sync_all())?;
        Ok(noted)
    };
    match noted() {
        Ok(noted) if noted == seed.0 => Ok(()),
        Ok(_) => Err(HiddenError::SecondSeed),
        Err(source) => Err(HiddenError::Seeds { path: folder, source }),
    }
}
