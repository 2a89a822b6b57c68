//! Defines the errors of wallet and pool commands. Each message says what to do next, and none
//! contains a key, a recovery phrase or a password.

use obelysk_starknet::ChainError;
use std::path::PathBuf;

/// An error from a wallet or pool command.
#[derive(Debug, thiserror::Error)]
pub enum PoolError {
    /// An error of the Starknet node, the account or a transaction.
    #[error(transparent)]
    Chain(#[from] ChainError),
    /// A note or a spend statement is invalid.
    #[error(transparent)]
    Note(#[from] obelysk_notes::Error),
    /// An argument or an input file is invalid.
    #[error("{0}")]
    Input(String),
    /// The wallet file cannot be used.
    #[error("wallet {path}: {reason}")]
    Wallet {
        /// Path of the wallet file.
        path: PathBuf,
        /// The problem and how to fix it.
        reason: String,
    },
    /// The pool is not allowed on this network.
    #[error("the pool is not allowed on {network}: {reason}; use --network sepolia or devnet")]
    Network {
        /// Name of the network.
        network: String,
        /// The reason for the refusal.
        reason: &'static str,
    },
    /// The wallet's notes do not cover the payment.
    #[error("{0}")]
    Funds(String),
    /// The events or state returned by the node are inconsistent.
    #[error(
        "the node returned inconsistent data about the pool ({0}): repeat the command, or use \
         another node with --rpc"
    )]
    Events(String),
    /// An expected block or event did not arrive in time.
    #[error("{0}")]
    Late(String),
    /// A relayer refused the request or did not respond.
    #[error("the relayer at {host} {what}")]
    Relayer {
        /// Host and port of the relayer.
        host: String,
        /// Description of the failure, worded to follow "the relayer at HOST".
        what: String,
    },
    /// An error together with the state in which it left the operation.
    #[error("{cause}. {standing}")]
    Unfinished {
        /// The underlying error.
        cause: Box<PoolError>,
        /// Text that explains what was completed, what may still happen, and how to continue.
        standing: String,
    },
    /// A bug in this crate, or a failure of the system's random number generator.
    #[error("{0}: please report this")]
    Internal(String),
}

impl PoolError {
    /// Returns whether the node, the network or the relayer caused the error, in which case a retry
    /// may succeed.
    pub fn is_network(&self) -> bool {
        match self {
            Self::Chain(error) => error.is_network(),
            Self::Unfinished { cause, .. } => cause.is_network(),
            other => matches!(
                other,
                Self::Events(_) | Self::Late(_) | Self::Relayer { .. }
            ),
        }
    }

    /// Returns whether the error indicates a bug.
    pub fn is_internal(&self) -> bool {
        match self {
            Self::Unfinished { cause, .. } => cause.is_internal(),
            other => matches!(other, Self::Internal(_)),
        }
    }

    /// Wraps the error with a description of the state in which it left the operation.
    pub(crate) fn with_status(self, status: String) -> Self {
        Self::Unfinished {
            cause: Box::new(self),
            standing: status,
        }
    }
}
