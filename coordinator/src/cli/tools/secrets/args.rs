//! Defines the arguments of `obelysk secrets`.

use crate::cli::common::encryption::parse_recipient;
use crate::cli::common::exit::EXIT_CODES;
use clap::{Args, Subcommand};
use std::path::PathBuf;

/// Subcommands of `secrets`.
#[derive(Debug, Subcommand)]
pub(crate) enum SecretsCommand {
    /// Encrypt a file with a passphrase or to recipients' public keys. The original file is not
    /// deleted.
    #[command(after_help = EXIT_CODES)]
    Encrypt {
        /// File to encrypt, typically NAME=VALUE lines. Use `-` for standard input.
        file: PathBuf,
        /// Recipients of the encrypted file.
        #[command(flatten)]
        to: RecipientArgs,
        /// Output file [default: the input file with `.age` appended].
        #[arg(long)]
        out: Option<PathBuf>,
        /// Overwrite the output file if it exists.
        #[arg(long)]
        replace: bool,
    },
    /// Decrypt a file and print its contents.
    #[command(after_help = EXIT_CODES)]
    Decrypt {
        /// The encrypted file and its key.
        #[command(flatten)]
        of: EncryptedFileArgs,
        /// Write to this file, readable only by you, instead of standard output.
        #[arg(long)]
        out: Option<PathBuf>,
    },
    /// Re-encrypt a file in place with a new passphrase or new recipients. The old key cannot
    /// decrypt the new file.
    #[command(after_help = EXIT_CODES)]
    Rotate {
        /// The encrypted file and its current key.
        #[command(flatten)]
        of: EncryptedFileArgs,
        /// The new recipients.
        #[command(flatten)]
        to: RecipientArgs,
    },
    /// List the variable names in an encrypted file of NAME=VALUE lines, without their values.
    #[command(after_help = EXIT_CODES)]
    Names {
        /// The encrypted file and its key.
        #[command(flatten)]
        of: EncryptedFileArgs,
    },
}

/// The recipients to which a file is encrypted.
#[derive(Debug, Args)]
pub(crate) struct RecipientArgs {
    /// Encrypt to this age public key. Can be repeated [default: prompt for a passphrase].
    #[arg(long, value_name = "AGE1…", value_parser = parse_recipient)]
    pub recipient: Vec<String>,
}

/// An encrypted file and the key that decrypts it.
#[derive(Debug, Args)]
pub(crate) struct EncryptedFileArgs {
    /// The encrypted file.
    pub file: PathBuf,
    /// Identity file from `age-keygen` with a recipient's secret key [default: OBELYSK_SECRETS_KEY,
    /// or else prompt for a passphrase].
    #[arg(long, value_name = "FILE")]
    pub identity: Option<PathBuf>,
}
