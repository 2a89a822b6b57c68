//! Keeps the home folder's age key, which encrypts private reports and logs unless the user names
//! another key.

use crate::cli::common::encryption::Key;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::Home;
use crate::cli::common::output::Out;
use age::secrecy::ExposeSecret as _;
use obelysk_net::identity::private_folder;
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use zeroize::Zeroizing;

const FILE: &str = "age.key";

/// Returns the path of the key, which may not exist yet.
pub(crate) fn path(home: &Home) -> PathBuf {
    home.root().join(FILE)
}

/// Reads the key, and creates it on first use.
///
/// # Errors
/// The file cannot be written, is damaged, or can be read by other users.
pub(crate) fn read_or_create(out: &Out, home: &Home) -> Result<Key, Failure> {
    let path = path(home);
    if !path.exists() {
        private_folder(home.root())?;
        let is_created = create(home.root(), &path)
            .map_err(|error| Failure::input(format!("cannot write {}: {error}", path.display())))?;
        if is_created {
            out.note(&format!(
                "created the key {}: back it up, because nothing else decrypts your data",
                path.display()
            ));
        }
    }
    Key::from_file(&path)
}

/// Writes a new key in the format of `age-keygen`. Returns false if another process was first. Its
/// key is never replaced, because it may already have encrypted something.
#[expect(
    deprecated,
    reason = "`age` reads post-quantum keys only from version 1.3"
)]
fn create(folder: &Path, path: &Path) -> std::io::Result<bool> {
    let identity = age::x25519::Identity::generate();
    let text = Zeroizing::new(format!(
        "# public key: {}\n{}\n",
        identity.to_public(),
        identity.to_string().expose_secret()
    ));
    // Temporary files are created with mode 0600.
    let mut file = tempfile::NamedTempFile::new_in(folder)?;
    file.write_all(text.as_bytes())?;
    file.as_file().sync_all()?;
    match file.persist_noclobber(path) {
        Ok(_) => obelysk_files::sync_parent(path).map(|()| true),
        Err(failure) if failure.error.kind() == ErrorKind::AlreadyExists => Ok(false),
        Err(failure) => Err(failure.error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_loser_of_a_race_keeps_the_winners_key() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join(FILE);
        assert!(create(folder.path(), &path).unwrap());
        let first = std::fs::read(&path).unwrap();
        assert!(!create(folder.path(), &path).unwrap());
        assert_eq!(std::fs::read(&path).unwrap(), first);
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 1);
    }
}
