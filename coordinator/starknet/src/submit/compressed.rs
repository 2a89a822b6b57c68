//! Prepares the wrap of a compressed proof for its contract, which serves all models and needs no
//! registration (`docs/specification/compressed.md`).

use super::{
    ChainModel, FELT_SPAN_TYPE, FELT_TYPE, Submission, U32_TYPE, Verification, build_step,
    not_ready_error,
};
use crate::ChainError;
use crate::abi::Abi;
use crate::release::{COMPRESSED_ADDRESS, VERIFIER_ADDRESS};
use obelysk_chain::calldata::write_head;
use obelysk_chain::calls::{self, ContractCall, MAX_CARRIED, invoke_felts, split_within};
use obelysk_chain::{HALVES, NONCES, put_extension, query_arguments};
use obelysk_gates::circuit::{GateCircuit, words_of};
use obelysk_gates::compressed::{Statement, VerificationKey, WRAP_KEY, WrappedProof};
use obelysk_protocol::circuit::padded::MAX_CHOICE_IDS;
use obelysk_protocol::verifier::proof::Header;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::segment::ClaimsProof;
use serde_json::{Value, json};
use starknet_rust_core::types::Felt;
use starknet_rust_crypto::poseidon_hash_many;

/// The most words of a statement. The contract hashes them all in its first call.
const MAX_WORDS: usize = 3200;
/// The L2 gas of a submission without its statement, as measured on a local node.
const BASE_GAS: u64 = 525_000_000;
/// The L2 gas for each word of the statement.
const WORD_GAS: u64 = 97_500;
/// The L2 gas for each felt of the second and the third transaction, rounded up from a local node's. The third opens
/// the fold layers, which cost more.
const QUERY_FELT_GAS: [u64; 2] = [37_000, 60_000];

/// The most tokens of a prompt and its answer that fit with any choices. The context has 14 words, and the output two
/// for its format and for each choice.
pub const MAX_ANSWERED_TOKENS: u32 = (MAX_WORDS - 14 - 2 * (1 + MAX_CHOICE_IDS)) as u32;

/// Returns whether a model's proofs are compressed for the chain, as those of a default registration are.
#[must_use]
pub fn is_compressible(model: &Registered) -> bool {
    model.has_default_commitments()
}

/// Returns the number of words in a statement's context, ids and output.
fn word_count(header: &Header) -> usize {
    Statement::of(header).context().len() + header.ids.len() + 2 * header.output.len()
}

/// Estimates the L2 gas of submitting a statement, from an account that is charged by gas.
///
/// # Errors
/// `NotReady` if the statement is too long for the contract.
pub fn estimate_gas(header: &Header) -> Result<u64, ChainError> {
    match word_count(header) {
        words @ ..=MAX_WORDS => Ok(BASE_GAS + WORD_GAS * words as u64),
        words => Err(not_ready_error(format!(
            "its statement takes {words} words, but the contract hashes at most {MAX_WORDS}: prove a shorter text, or use a narrower encoder"
        ))),
    }
}

/// Returns the verifier of compressed proofs that `contract` stands for: the shared one in place of the
/// default address.
pub fn resolve_verifier(contract: Felt) -> Felt {
    match contract == Felt::from_hex_unchecked(VERIFIER_ADDRESS) {
        true => Felt::from_hex_unchecked(COMPRESSED_ADDRESS),
        false => contract,
    }
}

/// Checks that a contract with this ABI verifies compressed proofs. The error is final, so a coordinator goes
/// on to the proofs that the contract does verify.
pub(crate) fn check_abi(abi: &Abi, contract: Felt) -> Result<(), ChainError> {
    let (felt, span) = (FELT_TYPE, FELT_SPAN_TYPE);
    abi.require("open", &[felt, span, felt, span, span, span])
        .and_then(|()| abi.require("open_trees", &[felt, felt, felt, span, U32_TYPE, U32_TYPE, span]))
        .map_err(|_| {
            not_ready_error(format!(
                "the contract at {contract:#x} does not verify compressed proofs, so nothing was sent: remove --contract, or give {COMPRESSED_ADDRESS}, which `obelysk chain publish --compressed` deploys"
            ))
        })
}

impl ChainModel {
    /// Returns the values under which the contract records a compressed proof's statement.
    #[must_use]
    pub fn compressed(statement: &Statement, key: VerificationKey) -> Self {
        Self {
            key: Felt::from_bytes_be(&key.to_bytes()),
            claim: calls::claim(statement.header()),
            verification: Verification::Compressed,
        }
    }
}

impl Submission {
    /// Splits a wrap into transactions, which leave room for a paymaster. The caller must have compared its
    /// key with the model's.
    ///
    /// # Errors
    /// `NotReady` if the statement is too long for the contract.
    pub fn compressed(
        proof: &WrappedProof,
        contract: Felt,
        opener: Felt,
        salt: Felt,
    ) -> Result<Self, ChainError> {
        let model = ChainModel::compressed(proof.statement(), proof.named_key());
        let salt = session_salt(proof, salt);
        let calls = contract_calls(proof, [salt, model.key, model.claim])?;
        let batches = split_within(&calls, MAX_CARRIED).map_err(not_ready_error)?;
        let step = |batch| build_step(contract, batch);
        let mut steps: Vec<_> = batches.into_iter().map(step).collect::<Result<_, _>>()?;
        // Any node can simulate the first transaction, and the others only have queries.
        for (step, felt_gas) in steps.iter_mut().skip(1).zip(QUERY_FELT_GAS) {
            let felts: usize = step.calls.iter().map(|call| call.data.len()).sum();
            step.planned_gas = Some(felt_gas * felts as u64);
        }
        let tag = Felt::from_bytes_be_slice(b"obelysk session");
        Ok(Self {
            session: poseidon_hash_many(&[tag, opener, salt, model.key, model.claim]),
            model,
            fullest: steps.clone(),
            patched: steps.clone(),
            lightest: steps.clone(),
            steps,
            opener,
        })
    }
}

/// Returns the transactions of [`Submission::compressed`] as JSON, for any account to send in order. Their calls
/// have the form of a wallet's `wallet_addInvokeTransaction`.
///
/// # Errors
/// As [`Submission::compressed`].
pub fn wallet_transactions(
    proof: &WrappedProof,
    contract: Felt,
    salt: Felt,
) -> Result<Value, ChainError> {
    let ChainModel { key, claim, .. } =
        ChainModel::compressed(proof.statement(), proof.named_key());
    let contract = resolve_verifier(contract);
    let calls = contract_calls(proof, [session_salt(proof, salt), key, claim])?;
    let describe = |call: &ContractCall| json!({ "contract_address": contract, "entry_point": call.entry, "calldata": call.calldata });
    let batches = split_within(&calls, MAX_CARRIED).map_err(not_ready_error)?;
    let transactions = (batches.into_iter())
        .map(|batch| json!({ "calls": Value::from_iter(batch.iter().map(describe)) }));
    Ok(
        json!({ "key": key, "claim": claim, "contract": contract, "transactions": Value::from_iter(transactions) }),
    )
}

/// Another valid wrap of a statement cannot continue this one's session, so each gets its own.
fn session_salt(proof: &WrappedProof, salt: Felt) -> Felt {
    poseidon_hash_many(&[salt, Felt::from_bytes_be(&proof.witness_root())])
}

/// Returns `open` and the calls of `open_trees`, of which the first fills the transaction of `open`.
/// `session` is the salt, the key and the claim.
fn contract_calls(
    proof: &WrappedProof,
    session: [Felt; 3],
) -> Result<Vec<ContractCall>, ChainError> {
    estimate_gas(proof.statement().header())?;
    let mut parts = proof.reduce().map_err(not_ready_error)?;
    let (mut nonces, mut head) = (Vec::new(), Vec::new());
    NONCES.put(
        &[&[parts.bus_nonce], &parts.claims.last.nonces[..]].concat(),
        &mut nonces,
    );
    write_head(&parts.opening, &mut head);
    let with_length = |felts: Vec<Felt>| [vec![felts.len().into()], felts].concat();
    let open = ContractCall {
        entry: "open",
        label: "the sumchecks".to_owned(),
        calldata: [
            vec![session[0]],
            with_length(statement_felts(proof)),
            vec![Felt::from_bytes_be(&proof.witness_root())],
            with_length(nonces),
            with_length(claims_felts(&parts.claims)),
            with_length(head),
        ]
        .concat(),
    };
    let open_trees = |number: usize, arguments: &[Felt]| ContractCall {
        entry: "open_trees",
        label: format!("part {number} of the queries"),
        calldata: [&session, arguments].concat(),
    };
    let mut calls = vec![open, open_trees(0, &[])];
    let [first, later] =
        [&calls[..], &calls[1..]].map(|calls| MAX_CARRIED.saturating_sub(invoke_felts(calls)));
    calls.pop();
    let queries = query_arguments(
        &mut parts.transcript,
        &parts.params,
        &parts.oracles,
        &parts.opening,
        first,
        later,
    );
    let queries = (1..).zip(queries.map_err(not_ready_error)?);
    calls.extend(queries.map(|(number, arguments)| open_trees(number, &arguments)));
    Ok(calls)
}

/// Packs the root and the lengths, the context, the ids and the output.
fn statement_felts(proof: &WrappedProof) -> Vec<Felt> {
    let statement = proof.statement();
    let prefix = statement.claim_prefix();
    let (lengths, context) = prefix.split_at(3);
    let mut felts = Vec::new();
    for words in [&[&words_of(proof.root()), lengths].concat(), context] {
        HALVES.put(
            &words.iter().map(|&word| word.into()).collect::<Vec<_>>(),
            &mut felts,
        );
    }
    // The public data begins with two of the lengths again.
    felts.extend(calls::public_data(statement.header()).into_iter().skip(2));
    felts
}

/// Packs the values of the sumchecks and of the columns, in the order in which they are absorbed.
fn claims_felts(claims: &ClaimsProof) -> Vec<Felt> {
    let mut values = Vec::new();
    for layer in &claims.logup {
        values.extend(
            layer
                .rounds
                .iter()
                .flat_map(|round| round.0)
                .chain(layer.mask),
        );
    }
    let circuit = GateCircuit::new(WRAP_KEY.shape(), &[0; 32]);
    let columns = || circuit.whole().columns.iter().zip(&claims.last.columns);
    for log_size in 0..=claims.last.rounds.len() {
        values.extend(
            claims
                .last
                .rounds
                .get(log_size)
                .into_iter()
                .flat_map(|round| round.0),
        );
        values.extend(
            columns()
                .filter(|(column, _)| column.log_size == log_size)
                .map(|(_, &value)| value),
        );
    }
    let mut felts = Vec::new();
    put_extension(&values, &mut felts);
    felts
}
