//! Prepares a proof for the Starknet verifier contract: the model's registration, the transactions
//! to send, and the event that the contract must emit. A proof is too large for one transaction, so
//! it is verified in a session of several calls.
//!
//! The proof is verified locally before anything is sent, and the contract's event is compared with
//! the values derived from the proof: model key, claim, session and sender. An event about another
//! model proves nothing, whatever its name.

pub mod compressed;
mod ungrouped;

use crate::ChainError;
use crate::abi::{Abi, DecodedEvent};
use crate::chain::Chain;
use crate::fee::MAX_L2_GAS;
use crate::release::VERIFIER_ADDRESS;
use crate::session::Step;
use crate::transaction::Call;
use obelysk_chain::calls::{
    self, ContractCall, Limits, MAX_CARRIED, MAX_TRANSACTION, SessionCalls,
    session_calls_with_division, shape_of,
};
use obelysk_chain::{Division, Program, parse, programs, session_with};
use obelysk_protocol::transcript::{HashSuite as _, Poseidon252};
use obelysk_protocol::verifier::aggregate::verify_registered;
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::proof::Header;
use obelysk_protocol::verifier::registered::Registered;
use starknet_rust_core::types::Felt;
use starknet_rust_core::utils::get_selector_from_name;
use ungrouped::EarlierEncoding;

/// Name of the event that the contract emits when it accepts a proof.
pub const EVENT: &str = "Verified";

// Names of Cairo types, as they appear in the contract's ABI.
const FELT_TYPE: &str = "core::felt252";
const U32_TYPE: &str = "core::integer::u32";
const FELT_SPAN_TYPE: &str = "core::array::Span::<core::felt252>";
const NESTED_SPAN_TYPE: &str = "core::array::Span::<core::array::Span::<core::felt252>>";
const SESSION_HANDLE_TYPE: &str = "obelysk_verifier::session::Held";
/// The entry points that a submission calls, with their expected argument types.
const ENTRY_POINTS: [(&str, &[&str]); 8] = [
    ("register_model", &[FELT_SPAN_TYPE]),
    ("open", &[FELT_TYPE, FELT_SPAN_TYPE]),
    (
        "segment",
        &[
            SESSION_HANDLE_TYPE,
            U32_TYPE,
            FELT_TYPE,
            FELT_SPAN_TYPE,
            FELT_SPAN_TYPE,
        ],
    ),
    (
        "join",
        &[
            SESSION_HANDLE_TYPE,
            U32_TYPE,
            FELT_SPAN_TYPE,
            NESTED_SPAN_TYPE,
            FELT_SPAN_TYPE,
        ],
    ),
    (
        "open_trees",
        &[
            FELT_TYPE,
            FELT_TYPE,
            U32_TYPE,
            FELT_TYPE,
            FELT_SPAN_TYPE,
            U32_TYPE,
            U32_TYPE,
            FELT_SPAN_TYPE,
        ],
    ),
    ("close", &[SESSION_HANDLE_TYPE, FELT_SPAN_TYPE, FELT_TYPE]),
    ("is_registered", &[FELT_TYPE]),
    ("is_verified", &[FELT_TYPE, FELT_TYPE]),
];

/// The on-chain description of a proof's model for one input shape, together with the proof's
/// claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChainModel {
    key: Felt,
    claim: Felt,
    verification: Verification,
}

/// The way in which a contract verifies a model's proofs.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Verification {
    /// It verifies the wrap of a compressed proof.
    Compressed,
    /// It repeats the whole verification.
    Whole {
        /// The felts with which the model is registered with the contract.
        descriptor: Vec<Felt>,
        /// The encoding in case the descriptor does not have the fourth.
        earlier: EarlierEncoding,
    },
}

impl ChainModel {
    /// Derives the description from a registration and the shape in the proof's header. Does not
    /// verify the proof.
    ///
    /// # Errors
    /// Returns `NotAccepted` if the proof is for another model. Returns `NotReady` if the bytes are
    /// not a proof, the proof uses another hash suite, or the model exceeds the contract's limits.
    pub fn new(model: &Registered, proof: &[u8]) -> Result<Self, ChainError> {
        Ok(Self::with_programs(model, proof)?.0)
    }

    /// Like [`Self::new`], but also returns the programs (the segments' circuits in the form that
    /// the contract runs) that the registration covers.
    fn with_programs(model: &Registered, proof: &[u8]) -> Result<(Self, Vec<Program>), ChainError> {
        let header = Header::read(&mut Reader::new(proof)).map_err(not_ready_error)?;
        if header.suite != Poseidon252::ID {
            let text = format!(
                "it uses hash suite {}; register the model with --suite poseidon252 and prove \
                 again",
                header.suite
            );
            return Err(not_ready_error(text));
        }
        if header.model_id != model.id() {
            let text = format!(
                "it is of model {}, not of {}: give the model that it was made with",
                hex::encode(header.model_id),
                hex::encode(model.id())
            );
            return Err(ChainError::NotAccepted(text));
        }
        let shape = shape_of(&header);
        let programs = programs(model, &shape).map_err(not_ready_error)?;
        let descriptor = calls::descriptor(model, &shape, &programs).map_err(not_ready_error)?;
        Ok((
            Self {
                key: calls::key(&descriptor),
                claim: calls::claim(&header),
                verification: Verification::Whole {
                    descriptor,
                    earlier: EarlierEncoding::of(model, &programs),
                },
            },
            programs,
        ))
    }

    /// Returns the verifier that the address `contract` stands for. The default address means the
    /// verifier of compressed proofs if this model's proof is one.
    pub(crate) fn verifier(&self, contract: Felt) -> Felt {
        if self.is_compressed() {
            compressed::resolve_verifier(contract)
        } else {
            contract
        }
    }

    /// Like [`preflight`], but also checks that the contract's class can verify this model.
    ///
    /// # Errors
    /// Fails like [`preflight`]. Returns `Input` if the class does not support the model's
    /// encoding.
    pub async fn preflight(&self, chain: &Chain, contract: Felt) -> Result<Abi, ChainError> {
        let abi = match self.verification {
            Verification::Compressed => chain.abi_at(contract).await?,
            Verification::Whole { .. } => preflight(chain, contract).await?,
        };
        self.check_supported_by(&abi, contract)?;
        Ok(abi)
    }

    /// Checks that a verifier with this ABI supports the model's encoding. Classes that support
    /// encoding 2 have the `evaluate` entry point, those that support joint trees `joint_opening`,
    /// and those that support layer groups and divided segments `group_opening`.
    ///
    /// # Errors
    /// Returns `Input` if the encoding is not supported.
    pub fn check_supported_by(&self, abi: &Abi, contract: Felt) -> Result<(), ChainError> {
        let Verification::Whole {
            descriptor,
            earlier,
        } = &self.verification
        else {
            return compressed::check_abi(abi, contract);
        };
        if calls::has_fourth_encoding(descriptor) {
            return match require_fourth_encoding(abi) {
                Err(ChainError::NoEntryPoint { .. }) => Err(ChainError::Input(format!(
                    "the verifier at {contract:#x} is of an earlier class, which supports neither \
                     layer groups nor layers larger than a transaction, so nothing was sent: \
                     `obelysk chain publish` deploys the current verifier at {VERIFIER_ADDRESS}"
                ))),
                result => result,
            };
        }
        earlier.check_supported_by(abi, contract)
    }

    /// Returns whether the proof is compressed, so that its model needs no registration.
    pub(crate) fn is_compressed(&self) -> bool {
        self.verification == Verification::Compressed
    }

    /// Returns the on-chain identifier of the model for inputs of this shape.
    pub fn key(&self) -> Felt {
        self.key
    }

    /// Returns the on-chain identifier of the input and output together.
    pub fn claim(&self) -> Felt {
        self.claim
    }

    /// Returns the transaction that registers the model.
    pub fn registration(&self, contract: Felt) -> Result<Step, ChainError> {
        let Verification::Whole { descriptor, .. } = &self.verification else {
            return Err(not_ready_error("a compressed proof has no registration"));
        };
        build_step(contract, &[calls::register(descriptor)])
    }

    /// Returns whether the model is registered with the contract, or need not be.
    ///
    /// # Errors
    /// Fails if the contract does not exist or the node is unreachable.
    pub async fn is_registered(&self, chain: &Chain, contract: Felt) -> Result<bool, ChainError> {
        if self.is_compressed() {
            return Ok(true);
        }
        let call = Call::new(contract, "is_registered", vec![self.key])?;
        Ok(chain.call(&call).await?.first() == Some(&Felt::ONE))
    }

    /// Returns whether the contract has verified the claim, regardless of who submitted the proof.
    ///
    /// # Errors
    /// Fails like [`Self::is_registered`].
    pub async fn is_verified(&self, chain: &Chain, contract: Felt) -> Result<bool, ChainError> {
        let call = Call::new(contract, "is_verified", vec![self.key, self.claim])?;
        Ok(chain
            .call(&call)
            .await?
            .first()
            .is_some_and(|felt| *felt != Felt::ZERO))
    }
}

/// A proof, ready to be sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Submission {
    /// The on-chain description of the model, with the proof's claim.
    pub model: ChainModel,
    /// The session's identifier in the contract.
    pub session: Felt,
    /// The transactions, sized so that a paymaster can also submit them, unless a single call is
    /// too long for that.
    pub steps: Vec<Step>,
    /// The same calls, packed into as few transactions as the network allows. A session that was
    /// started with this packing continues with it. With joint trees, these transactions may need
    /// more gas than an account that is charged by Cairo steps can use.
    pub fullest: Vec<Step>,
    /// Like `fullest`, but with joint trees a program may be a patch of the previous one, which
    /// earlier verifiers reject.
    pub patched: Vec<Step>,
    /// Like `steps`, with less gas in each, for a paymaster and an account that is charged by Cairo steps.
    pub(crate) lightest: Vec<Step>,
    /// Address of the account that opens the session.
    opener: Felt,
}

impl Submission {
    /// Verifies a proof and splits it into transactions. `salt` distinguishes sessions of the same
    /// sender for the same proof.
    ///
    /// # Errors
    /// Returns `NotAccepted` if the proof is invalid, or `NotReady` if it is valid but the contract
    /// cannot take it.
    pub fn new(
        model: &Registered,
        proof: &[u8],
        contract: Felt,
        opener: Felt,
        salt: Felt,
    ) -> Result<Self, ChainError> {
        let (chain_model, programs) = ChainModel::with_programs(model, proof)?;
        verify_registered(model, proof).map_err(|e| ChainError::NotAccepted(e.to_string()))?;
        let proof = parse(model, proof).map_err(not_ready_error)?;
        let session = session_with(model, &proof, programs).map_err(not_ready_error)?;
        let division = Division::new(model, &shape_of(&proof.header), &session.programs)
            .map_err(not_ready_error)?;
        let split = |limits: Limits| -> Result<(SessionCalls, Vec<Step>), ChainError> {
            let calls =
                session_calls_with_division(model, &proof, &session, salt, limits, &division)
                    .map_err(not_ready_error)?;
            let batches = calls.transactions_within(limits).map_err(not_ready_error)?;
            // The oldest encoding has no estimates of gas.
            let mut gas = calls.gas.iter().copied();
            let step = |batch: &[ContractCall]| {
                Ok(Step {
                    planned_gas: gas.by_ref().take(batch.len()).reduce(u64::saturating_add),
                    ..build_step(contract, batch)?
                })
            };
            let steps = (batches.into_iter().map(step)).collect::<Result<_, ChainError>>()?;
            Ok((calls, steps))
        };
        // Only sessions with shared trees may use all of a transaction's gas, or patch programs.
        let (full_limits, patched_limits) = if model.is_joint() {
            (Limits::FULL, Some(Limits::PATCHED))
        } else {
            (Limits::any_account(MAX_TRANSACTION), None)
        };
        let (calls, fullest) = split(full_limits)?;
        // Check the gas limit here: a node simulates only the start of a long session, so it would
        // report this only after many fees were paid.
        if let Some((call, gas)) = calls
            .calls
            .iter()
            .zip(&calls.gas)
            .find(|(_, gas)| **gas > MAX_L2_GAS)
        {
            let problem = format!(
                "the call `{}` needs about {gas} L2 gas, but the limit per transaction is \
                 {MAX_L2_GAS}",
                call.label
            );
            return Err(not_ready_error(format!(
                "{problem}: prove fewer tokens at once"
            )));
        }
        // `MAX_CARRIED` is the transaction size that leaves room for a paymaster's overhead.
        let steps = split(Limits::any_account(MAX_CARRIED))
            .map_or_else(|_| fullest.clone(), |(_, steps)| steps);
        let lightest =
            split(Limits::PAYMASTER_BY_STEPS).map_or_else(|_| steps.clone(), |(_, steps)| steps);
        let patched = match patched_limits {
            Some(limits) => split(limits)?.1,
            None => fullest.clone(),
        };
        Ok(Self {
            session: calls.name(opener, salt),
            model: chain_model,
            steps,
            fullest,
            patched,
            lightest,
            opener,
        })
    }

    /// Redirects all calls of the submission to `contract`.
    #[must_use]
    pub(crate) fn with_contract(mut self, contract: Felt) -> Self {
        self.steps
            .iter_mut()
            .chain(&mut self.fullest)
            .chain(&mut self.patched)
            .chain(&mut self.lightest)
            .flat_map(|step| &mut step.calls)
            .for_each(|call| call.to = contract);
        self
    }

    /// Checks the event of the last transaction against the values derived from this proof.
    ///
    /// # Errors
    /// Returns `Event` with the first field that differs.
    pub fn check(&self, event: &DecodedEvent) -> Result<(), ChainError> {
        let fields = [
            ("key", self.model.key),
            ("claim", self.model.claim),
            ("session", self.session),
            ("opener", self.opener),
        ];
        for (name, expected) in fields {
            let actual = event.field(name).unwrap_or_default();
            if actual != [expected] {
                let reason = format!(
                    "its {name} is {actual:#x?}, not {expected:#x}: it does not refer to this \
                     proof, so nothing is verified"
                );
                return Err(ChainError::Event {
                    name: event.name.clone(),
                    reason,
                });
            }
        }
        Ok(())
    }
}

/// Checks that the contract has every entry point that a submission calls, and returns its ABI.
///
/// # Errors
/// Returns `NoContract`, `NoEntryPoint` or `Arguments`.
pub async fn preflight(chain: &Chain, contract: Felt) -> Result<Abi, ChainError> {
    let abi = chain.abi_at(contract).await?;
    for (name, inputs) in ENTRY_POINTS {
        abi.require(name, inputs)?;
    }
    Ok(abi)
}

/// Checks that a verifier supports encoding 4, and so also patched programs.
pub(crate) fn require_fourth_encoding(abi: &Abi) -> Result<(), ChainError> {
    abi.require(
        "group_opening",
        &[
            SESSION_HANDLE_TYPE,
            U32_TYPE,
            NESTED_SPAN_TYPE,
            FELT_SPAN_TYPE,
        ],
    )
}

/// Packs contract calls into one transaction, labelled with the labels of all of them.
fn build_step(contract: Felt, calls: &[ContractCall]) -> Result<Step, ChainError> {
    let label = calls
        .iter()
        .map(|contract_call| contract_call.label.as_str())
        .collect::<Vec<_>>()
        .join(", ");
    let call = |contract_call: &ContractCall| {
        let selector = get_selector_from_name(contract_call.entry).map_err(not_ready_error)?;
        Ok(Call {
            to: contract,
            selector,
            data: contract_call.calldata.clone(),
        })
    };
    let calls = calls.iter().map(call).collect::<Result<_, ChainError>>()?;
    Ok(Step::new(label, calls))
}

fn not_ready_error(reason: impl std::fmt::Display) -> ChainError {
    ChainError::NotReady(reason.to_string())
}
