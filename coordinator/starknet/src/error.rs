//! Defines the errors of the Starknet client. Each message gives the cause and what to do, and
//! never contains a key or a node's full URL.

use starknet_rust_core::types::Felt;
use std::path::PathBuf;

/// Maximum number of characters quoted from a node's error message, which may include a whole call
/// stack.
const MAX_REASON_CHARS: usize = 600;

/// An error from a Starknet operation. Felts are shown in hexadecimal.
#[derive(Debug, thiserror::Error)]
pub enum ChainError {
    /// The node URL is invalid.
    #[error("{0} is not a valid node URL: use one like http://127.0.0.1:5050 or https://host/path")]
    Url(String),
    /// The node did not respond.
    #[error(
        "the node at {node} does not answer ({reason}): check the URL and that the node is \
         running, then repeat the command to resume"
    )]
    Unreachable {
        /// Host and port.
        node: String,
        /// The connection error.
        reason: String,
    },
    /// The node returned a JSON-RPC error.
    #[error("the node refused {method}: {message} (code {code})")]
    Rpc {
        /// RPC method.
        method: &'static str,
        /// JSON-RPC error code.
        code: i64,
        /// The node's message, shortened.
        message: String,
        /// Index of the failing transaction, if the request contained several.
        index: Option<usize>,
    },
    /// The node's proxy rejected the request as too large.
    #[error(
        "the node at {node} rejected a {method} request of {bytes} bytes as too large: use \
         another provider, or your own node"
    )]
    RequestTooLarge {
        /// Host and port.
        node: String,
        /// RPC method.
        method: &'static str,
        /// Size of the request.
        bytes: usize,
    },
    /// The provider is rate-limiting requests, and waiting did not help.
    #[error(
        "the provider at {node} is rate-limiting requests (HTTP status 429): wait {wait_s} s, or \
         use another provider"
    )]
    Throttled {
        /// Host and port.
        node: String,
        /// Seconds to wait: the provider's `Retry-After` value, or else the last backoff delay.
        wait_s: u64,
    },
    /// The provider denied access.
    #[error(
        "the provider at {node} denies access (HTTP status {status}): check the access key and \
         its quota, or use another provider"
    )]
    Denied {
        /// Host and port.
        node: String,
        /// 401, 402 or 403.
        status: u16,
    },
    /// The account contract rejects signatures made with this key.
    #[error(
        "account {account:#x} rejects signatures from this key ({reason}): it has a different \
         key, or needs more than one Stark key, such as a guardian's; use the correct key, or \
         create an account with `obelysk chain account create`"
    )]
    Signer {
        /// Address of the account.
        account: Felt,
        /// The account's error message.
        reason: String,
    },
    /// The node's response does not follow the API specification.
    #[error(
        "invalid response to {method} ({reason}): is this a Starknet node with RPC version 0.9 or \
         later?"
    )]
    Answer {
        /// RPC method.
        method: &'static str,
        /// The defect in the response.
        reason: String,
    },
    /// The node serves another chain.
    #[error("the node serves {found}, not {expected}: use a node of {expected}, or pass --network {}", crate::network::cli_name_for(.found))]
    Network {
        /// The requested network.
        expected: String,
        /// The network that the node serves.
        found: String,
    },
    /// The node's RPC version is too old.
    #[error(
        "the node uses RPC version {0}, but 0.9 or later is needed: most nodes also serve a newer \
         version if you append /rpc/v0_9 or /rpc/v0_10 to their URL"
    )]
    OldNode(String),
    /// A key, an account or a keystore could not be read.
    #[error("{what}: {reason}")]
    Account {
        /// The file or environment variable concerned.
        what: String,
        /// The problem and how to fix it. Never includes the contents of the file or variable.
        reason: String,
    },
    /// A compiled contract could not be read.
    #[error(
        "{path} is not a compiled contract ({reason}): pass the output files of starknet-compile \
         and starknet-sierra-compile"
    )]
    Artifact {
        /// The file.
        path: PathBuf,
        /// The defect in the file.
        reason: String,
    },
    /// There is no contract at an address.
    #[error(
        "there is no contract at {address:#x} on this network: check the address and the network, \
         or deploy it (the verifier with `chain publish`, an account with `chain account deploy`)"
    )]
    NoContract {
        /// The address.
        address: Felt,
    },
    /// The contract has a different class than expected.
    #[error(
        "the contract at {address:#x} has class {found:#x}, not {expected:#x}: it is another or \
         an older contract; check the address"
    )]
    WrongClass {
        /// Address of the contract.
        address: Felt,
        /// The actual class hash.
        found: Felt,
        /// The expected class hash.
        expected: Felt,
    },
    /// The contract cannot be shown to have been an Obelysk contract ever since its deployment.
    #[error(
        "the contract at {address:#x} is not trusted as the {role} contract: {reason}; nothing \
         was sent; use the contract from `chain publish`, or one you deployed with `chain deploy`"
    )]
    Origin {
        /// Address of the contract.
        address: Felt,
        /// The role that the contract was expected to have.
        role: &'static str,
        /// The reason that the contract is not trusted.
        reason: String,
    },
    /// The class is not declared on the chain.
    #[error("class {0:#x} is not declared on this network: run `chain declare` first")]
    NotDeclared(Felt),
    /// The contract's ABI lacks a required function.
    #[error(
        "the contract has no entry point {name}: it is another or an older contract; it has {has}"
    )]
    NoEntryPoint {
        /// The missing function.
        name: String,
        /// The entry points that the contract does have.
        has: String,
    },
    /// The function takes different argument types than expected.
    #[error(
        "entry point {name} takes ({found}), not ({expected}): the contract is a different version"
    )]
    Arguments {
        /// The function.
        name: String,
        /// Types in the contract.
        found: String,
        /// Types that would be sent.
        expected: String,
    },
    /// The contract's ABI could not be parsed.
    #[error("the contract's ABI cannot be read ({0}): it is not an Obelysk contract")]
    Abi(String),
    /// An expected event was not emitted.
    #[error(
        "transaction {hash:#x} was accepted but emitted no event {name}, so nothing is verified: \
         this is not the expected contract"
    )]
    NoEvent {
        /// The transaction.
        hash: Felt,
        /// The event.
        name: String,
    },
    /// An event's fields do not match the ABI or the expected values.
    #[error(
        "the contract's event {name} is not as expected ({reason}): the contract is a different \
         version"
    )]
    Event {
        /// The event.
        name: String,
        /// Description of the mismatch.
        reason: String,
    },
    /// A transaction exceeds the network's calldata limit.
    #[error(
        "{label}: {felts} felts of calldata exceed the network's limit of {limit} per \
         transaction: split it into more calls"
    )]
    TooManyFelts {
        /// Label of the transaction.
        label: String,
        /// Calldata length, including the account's call encoding.
        felts: usize,
        /// The network's limit.
        limit: usize,
    },
    /// A transaction exceeds the calldata limit once the paymaster's overhead is added.
    #[error(
        "{label}: {felts} felts of calldata, including the paymaster's overhead, exceed the \
         network's limit of {limit} per transaction: a session started without a paymaster must \
         continue without --paymaster; nothing was sent"
    )]
    Uncarried {
        /// Label of the transaction.
        label: String,
        /// Calldata length, including the paymaster's overhead.
        felts: usize,
        /// The network's limit.
        limit: usize,
    },
    /// A transaction exceeds the network's gas limit.
    #[error(
        "{label}: about {gas} L2 gas exceeds the network's limit of {limit} per transaction: \
         split it into more calls"
    )]
    TooMuchGas {
        /// Label of the transaction.
        label: String,
        /// Estimated L2 gas.
        gas: u64,
        /// The network's limit.
        limit: u64,
    },
    /// The worst-case fee exceeds the fee limit.
    #[error(
        "this could cost up to {need} STRK, but the limit is {bound}: nothing more was sent; \
         raise --max-fee, or lower --price-margin"
    )]
    FeeAboveBound {
        /// Worst-case total in STRK, including fees already paid.
        need: String,
        /// Fee limit in STRK.
        bound: String,
    },
    /// The account's balance does not cover the worst-case fee.
    #[error(
        "account {account:#x} has {have} STRK, but up to {need} are needed: nothing more was \
         sent; top it up and repeat the command"
    )]
    Balance {
        /// The payer.
        account: Felt,
        /// Balance in STRK.
        have: String,
        /// Worst-case fee in STRK.
        need: String,
    },
    /// A transaction failed in simulation, so it was not sent.
    #[error("{label} would fail: {reason}; it was not sent and cost nothing")]
    WouldRevert {
        /// Label of the transaction.
        label: String,
        /// The contract's revert reason.
        reason: String,
    },
    /// A transaction was included in a block but reverted.
    #[error("{label} was reverted: {reason} (transaction {hash:#x}, its fee was charged)")]
    Reverted {
        /// Label of the transaction.
        label: String,
        /// Transaction hash.
        hash: Felt,
        /// The contract's revert reason.
        reason: String,
    },
    /// The node rejected a transaction.
    #[error(
        "{label} was rejected: {reason}; nothing was charged; fix the cause and repeat the command"
    )]
    Refused {
        /// Label of the transaction.
        label: String,
        /// The node's error message.
        reason: String,
    },
    /// A transaction was sent several times, but the node dropped it each time.
    #[error(
        "{label}: transaction {hash:#x} keeps being dropped ({reason}): the fee may be too low at \
         the moment; repeat the command later to resume"
    )]
    Dropped {
        /// Label of the transaction.
        label: String,
        /// Transaction hash.
        hash: Felt,
        /// The last known status or error.
        reason: String,
    },
    /// The outcome of a transaction is not known yet.
    #[error(
        "{label}: the outcome of {} is not known yet ({reason}); repeat the command: it checks the status first and sends nothing twice", name_transaction(.hash, "its transaction"))]
    Unknown {
        /// Label of the transaction.
        label: String,
        /// Transaction hash, or zero if a paymaster sends the transaction, so that its hash is not
        /// known.
        hash: Felt,
        /// The reason that the outcome is unknown.
        reason: String,
    },
    /// The account made the same calls in a transaction that is not in the journal.
    #[error(
        "{label}: the outcome is not known, but {} made the same calls; if that transaction is yours, this step is done, so move the journal away", name_transaction(.other, "another transaction"))]
    SameCalls {
        /// Label of the transaction.
        label: String,
        /// Hash of the transaction that made the same calls, or zero if a paymaster's message was
        /// executed by a transaction that was not found.
        other: Felt,
    },
    /// The paymaster's offer does not match the request.
    #[error("the paymaster's offer was rejected: {0}; nothing was signed")]
    Paymaster(String),
    /// The proof failed local verification.
    #[error("the proof is not accepted: {0}; nothing was sent")]
    NotAccepted(String),
    /// The proof is not in a form that the verifier contract can take.
    #[error("the proof is not ready for the chain: {0}")]
    NotReady(String),
    /// The model is not registered with the contract.
    #[error(
        "the contract has no model {0:#x}: add --register, or run `chain register-model` for this \
         proof first"
    )]
    NotRegistered(Felt),
    /// The journal could not be read or written.
    #[error("journal {path}: {reason}")]
    Journal {
        /// The file.
        path: PathBuf,
        /// The problem and how to fix it.
        reason: String,
    },
    /// A transaction that the journal records as done is not on this chain.
    #[error(
        "journal {path}: its transaction {hash:#x} is not on this chain: if the node was reset, \
         move the journal away; otherwise try another node"
    )]
    OtherChain {
        /// The journal.
        path: PathBuf,
        /// A transaction that the journal records as included in a block.
        hash: Felt,
    },
    /// An output file could not be written.
    #[error("{path} cannot be written: {reason}")]
    Write {
        /// The file.
        path: PathBuf,
        /// The operating system's error message.
        reason: String,
    },
    /// A local node could not be started.
    #[error("starknet-devnet: {0}")]
    Devnet(String),
    /// An argument is invalid.
    #[error("{0}")]
    Input(String),
}

impl ChainError {
    /// Returns whether this error could mean that the step was already done under another journal.
    /// This applies to contracts that reject repeated calls.
    pub(crate) fn may_be_done(&self) -> bool {
        matches!(
            self,
            Self::WouldRevert { .. } | Self::Reverted { .. } | Self::SameCalls { .. }
        )
    }

    /// Returns whether the error explicitly reports that the step was already done, for example
    /// with one of the verifier's revert reasons for a repeated call.
    pub(crate) fn reports_already_done(&self) -> bool {
        match self {
            Self::WouldRevert { reason, .. } | Self::Reverted { reason, .. } => {
                REPEATED_CALL_REASONS
                    .iter()
                    .any(|phrase| reason.contains(phrase))
            }
            other => matches!(other, Self::SameCalls { .. }),
        }
    }

    /// Returns whether retrying the command can never succeed, however the network, the account or
    /// the contract changes.
    pub fn is_final(&self) -> bool {
        let is_proof_error = matches!(self, Self::NotAccepted(_) | Self::NotReady(_));
        is_proof_error
            || matches!(
                self,
                Self::Reverted { .. } | Self::NoEvent { .. } | Self::Event { .. }
            )
    }

    /// Returns whether the node or the network caused the error, so that the same command may
    /// succeed later.
    pub fn is_network(&self) -> bool {
        matches!(
            self,
            Self::Unreachable { .. }
                | Self::Throttled { .. }
                | Self::Denied { .. }
                | Self::Rpc { .. }
                | Self::Answer { .. }
                | Self::Refused { .. }
                | Self::Dropped { .. }
                | Self::Unknown { .. }
        )
    }
}

/// Names a transaction by its hash, or returns `unidentified` if the hash is zero.
fn name_transaction(hash: &Felt, unidentified: &str) -> String {
    if *hash == Felt::ZERO {
        unidentified.to_owned()
    } else {
        format!("transaction {hash:#x}")
    }
}

/// Extracts a contract's revert reasons from the call stack that a node wraps around them.
///
/// Cairo reasons are short strings of the form `('...')`, with the innermost last. If there are
/// none, returns the shortened end of the text.
pub(crate) fn revert_reason(text: &str) -> String {
    let mut reasons: Vec<&str> = Vec::new();
    let mut remaining_text = text;
    while let Some(start) = remaining_text.find("('") {
        let after_quote = &remaining_text[start + 2..];
        let Some(end) = after_quote.find("')") else {
            break;
        };
        let reason = &after_quote[..end];
        if !reason.is_empty() && !reasons.contains(&reason) && !WRAPPER_REASONS.contains(&reason) {
            reasons.push(reason);
        }
        remaining_text = &after_quote[end + 2..];
    }
    if reasons.is_empty() {
        shorten(text)
    } else {
        join_reasons(&reasons)
    }
}

/// Joins a contract's reasons, and explains those with which Cairo refuses a function's arguments.
pub(crate) fn join_reasons(reasons: &[impl AsRef<str>]) -> String {
    let explained = reasons.iter().map(|reason| match reason.as_ref() {
        reason @ "Input too long for arguments" => {
            format!("{reason} (give fewer arguments)")
        }
        reason if reason.starts_with("Failed to deserialize param") => {
            format!("{reason} (that argument is missing, or does not fit its type)")
        }
        reason => reason.to_owned(),
    });
    shorten(&Vec::from_iter(explained).join(", "))
}

/// Revert reasons with which `protocol/cairo/src/session.cairo` rejects a call that it has already
/// executed.
const REPEATED_CALL_REASONS: [&str; 4] = [
    "session: exists",
    "segment: twice",
    "join: twice",
    "opening: state",
];

/// Revert reasons that only report that an inner call failed.
const WRAPPER_REASONS: [&str; 2] = ["ENTRYPOINT_FAILED", "argent/multicall-failed"];

/// Collapses the text to one line and keeps at most its last `MAX_REASON_CHARS` characters, because
/// the cause comes at the end.
pub(crate) fn shorten(text: &str) -> String {
    let line = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let length = line.chars().count();
    if length <= MAX_REASON_CHARS {
        line
    } else {
        format!(
            "... {}",
            line.chars()
                .skip(length - MAX_REASON_CHARS)
                .collect::<String>()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revert_reasons_are_extracted_from_call_stacks() {
        let stack = "0: Error in contract (0x1): 0x73746570 ('step out of order').\n1: 0x454e \
                     ('ENTRYPOINT_FAILED')\n";
        assert_eq!(revert_reason(stack), "step out of order");
        assert_eq!(revert_reason("Out of gas\n  at pc 7"), "Out of gas at pc 7");
        assert_eq!(revert_reason("('open"), "('open");
        let long = "x".repeat(5_000) + " the end";
        assert!(
            revert_reason(&long).len() < MAX_REASON_CHARS + 10
                && revert_reason(&long).ends_with("the end")
        );
    }
}
