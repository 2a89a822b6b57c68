//! Reads and writes the wallet file, which holds the wallet's secret and its ledgers (one local
//! copy of each shielded pool that it uses). The file is always encrypted, with scrypt and
//! ChaCha20-Poly1305.
//!
//! Saving writes a temporary file and renames it, so a crash leaves either the old or the new
//! version. Only one process at a time can modify a wallet, and a new wallet never overwrites an
//! existing one.

use crate::ledger::Ledger;
use crate::{Keys, PoolError, random};
use obelysk_files::{Access, FileLock};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{ErrorKind, Read as _, Write as _};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use zeroize::Zeroizing;

const MAGIC: &[u8; 15] = b"obelysk wallet\n";
/// Version of the file format.
const FORMAT_VERSION: u8 = 1;
/// Accepted range of the cost, which is log2 of scrypt's work factor N. It limits memory use to 1
/// GiB.
const SCRYPT_COST_RANGE: RangeInclusive<u8> = 10..=20;
/// Size of the header: magic, format version, scrypt cost, salt, password check value, nonce and
/// body length.
const HEADER_BYTES: usize = MAGIC.len() + 2 + 16 + 16 + NONCE_LEN + 8;
/// Maximum file size. The leaves of a full pool take 280 MB.
const MAX_FILE_BYTES: u64 = 2 << 30;
const RESTORE_HINT: &str =
    "use a backup copy, or recreate it from its recovery phrase with `pool wallet restore`";

/// The plaintext of a wallet file.
#[derive(Serialize, Deserialize)]
struct Content {
    /// A recovery phrase or a viewing key.
    secret: Zeroizing<String>,
    ledgers: Vec<Ledger>,
}

/// The encryption key derived from a password, with its derivation parameters.
struct Cipher {
    cost: u8,
    salt: [u8; 16],
    /// Check value that distinguishes a wrong password from a damaged file.
    password_check: [u8; 16],
    key: LessSafeKey,
}

impl Cipher {
    fn new(password: &str, cost: u8, salt: [u8; 16]) -> Result<Self, PoolError> {
        let cost_error =
            || PoolError::Internal(format!("scrypt does not support a cost of {cost}"));
        // The block size `r` is 8 and the parallelism `p` is 1.
        let params = scrypt::Params::new(cost, 8, 1)
            .ok()
            .filter(|_| SCRYPT_COST_RANGE.contains(&cost))
            .ok_or_else(cost_error)?;
        // The first 32 bytes are the key, and the other 16 the password check value.
        let mut derived = Zeroizing::new([0; 48]);
        scrypt::scrypt(password.as_bytes(), &salt, &params, &mut *derived)
            .map_err(|_| cost_error())?;
        let key = UnboundKey::new(&CHACHA20_POLY1305, &derived[..32]).map_err(|_| cost_error())?;
        Ok(Self {
            cost,
            salt,
            password_check: std::array::from_fn(|i| derived[32 + i]),
            key: LessSafeKey::new(key),
        })
    }
}

/// An open wallet.
pub struct Wallet {
    path: PathBuf,
    cipher: Cipher,
    content: Content,
    keys: Keys,
    /// Exclusive file lock, held if the wallet was opened for writing.
    lock: Option<FileLock>,
}

impl Wallet {
    /// log2 of scrypt's N for wallets created by the CLI. Each password guess needs 128 MiB of
    /// memory.
    pub const COST: u8 = 17;

    /// Creates a wallet file from a recovery phrase or a viewing key. Use [`Self::COST`] as `cost`
    /// for any wallet that holds real funds.
    ///
    /// # Errors
    /// Fails if the secret is neither a valid phrase nor a valid viewing key, or if the file
    /// already exists or cannot be written.
    pub fn create(path: &Path, secret: &str, password: &str, cost: u8) -> Result<Self, PoolError> {
        let keys = Keys::read(secret)?;
        std::fs::create_dir_all(parent_folder(path)).map_err(|e| io_error(path, &e))?;
        let lock = Some(acquire_lock(path)?);
        Self::check_absent(path)?;
        let content = Content {
            secret: Zeroizing::new(secret.to_owned()),
            ledgers: Vec::new(),
        };
        let wallet = Self {
            path: path.to_owned(),
            cipher: Cipher::new(password, cost, random::bytes()?)?,
            content,
            keys,
            lock,
        };
        wallet.save().map(|()| wallet)
    }

    pub(crate) fn check_absent(path: &Path) -> Result<(), PoolError> {
        match path.symlink_metadata() {
            Ok(_) => Err(wallet_error(
                path,
                "the file already exists, and a wallet is never replaced: choose another file \
                 with --wallet",
            )),
            Err(_) => Ok(()),
        }
    }

    /// Opens a wallet read-only or, if `writable` is set, with an exclusive lock. `password` is
    /// called only after the file has been recognised as a wallet.
    ///
    /// # Errors
    /// Fails if the file is missing, is not a wallet, or is truncated or damaged, or if the
    /// password is wrong. With `writable`, also fails if another process holds the lock.
    pub fn open(
        path: &Path,
        writable: bool,
        password: &dyn Fn() -> Result<Zeroizing<String>, PoolError>,
    ) -> Result<Self, PoolError> {
        // Resolve symbolic links, so that saving replaces the target instead of the link and all
        // names of the file share one lock.
        let path = &path.canonicalize().map_err(|e| match e.kind() {
            ErrorKind::NotFound => wallet_error(
                path,
                "the file does not exist: create it with `pool wallet create` or \
                 `pool wallet restore`, or give --wallet FILE",
            ),
            _ => io_error(path, &e),
        })?;
        let lock = writable.then(|| acquire_lock(path)).transpose()?;
        let (header, mut body) = read_file(path)?;
        let cipher = Cipher::new(
            &password()?,
            header[MAGIC.len() + 1],
            header_field(&header, 0),
        )?;
        if cipher.password_check != header_field(&header, 16) {
            return Err(wallet_error(
                path,
                "the password is wrong; if you have forgotten it, `pool wallet restore` creates \
                 a new file from the recovery phrase",
            ));
        }
        let damaged = || wallet_error(path, &format!("the file is damaged: {RESTORE_HINT}"));
        let nonce = Nonce::assume_unique_for_key(header_field(&header, 32));
        let plaintext = cipher
            .key
            .open_in_place(nonce, Aad::from(&header), &mut body)
            .map_err(|_| damaged())?;
        let content: Content = serde_json::from_slice(plaintext).map_err(|_| damaged())?;
        Ok(Self {
            path: path.clone(),
            cipher,
            keys: Keys::read(&content.secret)?,
            content,
            lock,
        })
    }

    /// Returns the wallet's keys.
    pub fn keys(&self) -> &Keys {
        &self.keys
    }

    pub(crate) fn secret(&self) -> &str {
        &self.content.secret
    }

    pub(crate) fn ledgers(&self) -> &[Ledger] {
        &self.content.ledgers
    }

    /// Returns the keys and the ledger at `index`.
    pub(crate) fn keys_and_ledger(&mut self, index: usize) -> (&Keys, &mut Ledger) {
        (&self.keys, &mut self.content.ledgers[index])
    }

    /// Returns the index of a pool's ledger, creating the ledger if it does not exist.
    pub(crate) fn ledger_index(&mut self, network: &str, pool: obelysk_starknet::Felt) -> usize {
        let ledgers = &mut self.content.ledgers;
        ledgers
            .iter()
            .position(|ledger| ledger.network == network && ledger.pool == pool)
            .unwrap_or_else(|| {
                ledgers.push(Ledger::new(network, pool));
                ledgers.len() - 1
            })
    }

    pub(crate) fn change_password(&mut self, password: &str) -> Result<(), PoolError> {
        self.cipher = Cipher::new(password, Self::COST, random::bytes()?)?;
        self.save()
    }

    /// Saves the wallet and returns once the data has been synced to disk.
    pub(crate) fn save(&self) -> Result<(), PoolError> {
        let internal = |problem: &str| PoolError::Internal(format!("the wallet {problem}"));
        self.lock
            .as_ref()
            .ok_or_else(|| internal("was opened read-only"))?;
        let Cipher {
            cost,
            salt,
            password_check: check,
            key,
        } = &self.cipher;
        let mut body = Zeroizing::new(
            serde_json::to_vec(&self.content)
                .map_err(|_| internal("cannot be serialised to JSON"))?,
        );
        let nonce = random::bytes::<NONCE_LEN>()?;
        let length = (body.len() + CHACHA20_POLY1305.tag_len()) as u64;
        if length > MAX_FILE_BYTES {
            return Err(wallet_error(
                &self.path,
                "the file has grown too large: create a separate wallet for each pool from the \
                 recovery phrase, with `pool wallet restore`",
            ));
        }
        let header = [
            &MAGIC[..],
            &[FORMAT_VERSION, *cost],
            salt,
            check,
            &nonce,
            &length.to_le_bytes(),
        ]
        .concat();
        let tag = key.seal_in_place_separate_tag(
            Nonce::assume_unique_for_key(nonce),
            Aad::from(&header),
            &mut body,
        );
        let tag = tag.map_err(|_| internal("cannot be encrypted"))?;
        let parts: [&[u8]; 3] = [&header, &body, tag.as_ref()];
        obelysk_files::replace_with(&self.path, Access::Private, |file| {
            parts.iter().try_for_each(|part| file.write_all(part))
        })
        .map_err(|e| io_error(&self.path, &e))
    }
}

/// Reads the header and the encrypted body of a wallet file, and checks that the file is complete.
fn read_file(path: &Path) -> Result<(Vec<u8>, Zeroizing<Vec<u8>>), PoolError> {
    let io = |e: std::io::Error| io_error(path, &e);
    let mut file = File::open(path).map_err(io)?;
    let mut header = Vec::new();
    (&mut file)
        .take(HEADER_BYTES as u64)
        .read_to_end(&mut header)
        .map_err(io)?;
    if header
        .iter()
        .zip(MAGIC)
        .any(|(found, wanted)| found != wanted)
    {
        return Err(wallet_error(
            path,
            "this is not a wallet file: give the file that `pool wallet create` wrote",
        ));
    }
    if let Some(format) = header
        .get(MAGIC.len())
        .filter(|format| **format != FORMAT_VERSION)
    {
        return Err(wallet_error(
            path,
            &format!(
                "the file has format {format}, but this version reads format {FORMAT_VERSION}: \
                 upgrade obelysk"
            ),
        ));
    }
    let truncated = || {
        wallet_error(
            path,
            &format!("the file is cut off or damaged: {RESTORE_HINT}"),
        )
    };
    if header.len() < HEADER_BYTES || !SCRYPT_COST_RANGE.contains(&header[MAGIC.len() + 1]) {
        return Err(truncated());
    }
    let length = u64::from_le_bytes(header_field(&header, 32 + NONCE_LEN));
    if length > MAX_FILE_BYTES || file.metadata().map_err(io)?.len() != HEADER_BYTES as u64 + length
    {
        return Err(truncated());
    }
    let mut body = Zeroizing::new(vec![0; length as usize]);
    file.read_exact(&mut body).map_err(io)?;
    Ok((header, body))
}

/// Returns `N` bytes of a complete header. `offset` is counted from the start of the salt.
fn header_field<const N: usize>(header: &[u8], offset: usize) -> [u8; N] {
    std::array::from_fn(|i| header[MAGIC.len() + 2 + offset + i])
}

/// Takes the wallet's exclusive lock. The lock is on a separate file, because every save replaces
/// the wallet file itself.
fn acquire_lock(path: &Path) -> Result<FileLock, PoolError> {
    FileLock::try_acquire(&path.with_added_extension("lock"), Access::Umask)
        .map_err(|e| io_error(path, &e))?
        .ok_or_else(|| {
            wallet_error(
                path,
                "another process is using it: wait for that process to finish",
            )
        })
}

fn parent_folder(path: &Path) -> &Path {
    path.parent()
        .filter(|folder| !folder.as_os_str().is_empty())
        .unwrap_or(Path::new("."))
}

fn wallet_error(path: &Path, reason: &str) -> PoolError {
    PoolError::Wallet {
        path: path.to_owned(),
        reason: reason.to_owned(),
    }
}

fn io_error(path: &Path, error: &std::io::Error) -> PoolError {
    wallet_error(
        path,
        &format!("{error}: check the folder, its permissions and the free disk space"),
    )
}
