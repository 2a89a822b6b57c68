//! Defines the calls to a verifier contract, and groups them into transactions.
//!
//! Arguments use Cairo's serialisation, in which a list is prefixed with its length. A call that
//! does not fit in a transaction is an error.

mod claim;
pub(super) mod opening;
mod split;

pub(super) use claim::short_string;
pub use claim::{claim, public_data};
pub(crate) use split::split_with_gas;
pub(super) use split::{CALL_FELTS, INVOKE_FELTS, max_call_felts, split_with_limits};
pub use split::{
    CARRIER_FELTS, Limits, MAX_CALL, MAX_CARRIED, MAX_TRANSACTION, SplitError, invoke_felts, split,
    split_within,
};

pub use super::whole_proof::calls::statement::{
    check_contract_limits, dequantize_bits, descriptor, has_fourth_encoding, key, matmul_dims,
    statement,
};
pub use super::whole_proof::calls::{
    CallError, SessionCalls, register, session_calls, session_calls_for,
    session_calls_with_division, session_calls_with_limit, shape_of,
};
pub use super::whole_proof::separate::takes_second_encoding;

use super::Felt;

/// One call to the verifier contract.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContractCall {
    /// Name of the entry point.
    pub entry: &'static str,
    /// Human-readable name, for progress and error messages.
    pub label: String,
    /// Encoded arguments.
    pub calldata: Vec<Felt>,
}

/// Appends a length-prefixed list.
pub(super) fn put_list(felts: &[Felt], out: &mut Vec<Felt>) {
    out.push(Felt::from(felts.len() as u64));
    out.extend(felts);
}
