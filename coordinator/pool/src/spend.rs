//! Builds the shielded pool's contract calls for a deposit, and for a spend with its proof. A spend
//! consumes notes (encrypted amounts) and creates new ones. Every spend has the same shape whatever
//! its purpose: two inputs, two outputs and two memos, which carry the new notes encrypted for
//! their owners.

use crate::amount::Token;
use crate::contract::Pool;
use crate::ledger::OwnedNote;
use crate::payment::Attempt;
use crate::{Address, Keys, PoolError, address, memo, random};
use obelysk_notes::{Context, Digest, Input, LEAVES, Note, Statement, Tree, Witness};
use obelysk_starknet::Felt;
use obelysk_starknet::transaction::Call;
use zeroize::Zeroizing;

/// Maximum number of felts in the arguments of `spend`: the statement without its domain (a hash
/// that identifies the pool and its chain) and context hash, the context (payee, fee, relayer,
/// memos and last valid block), and the length-prefixed proof.
pub const MAX_FELTS: usize = Statement::FELTS - 2 + Context::FELTS + 1 + obelysk_spend::MAX_FELTS;
/// Upper bound on the L2 gas of a spend. It is a constant because the cost must be known before any
/// node sees a proof.
pub(crate) const GAS: u64 = 220_000_000;
const _: () = assert!(GAS > OPENZEPPELIN_SPEND_GAS);
/// Measured L2 gas of a spend from the default OpenZeppelin account, the dearest known.
const OPENZEPPELIN_SPEND_GAS: u64 = 214_000_000;

/// The recipient of a spend.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Payee {
    /// A shielded address: the amount stays in the pool as a note.
    Wallet(Address),
    /// A Starknet account: the amount is withdrawn from the pool.
    Account(Felt),
}

/// The inputs, recipient and amounts of a planned spend.
#[derive(Clone, Debug)]
pub(crate) struct SpendDraft {
    pub inputs: Vec<OwnedNote>,
    pub payee: Payee,
    pub amount: u128,
    pub fee: u128,
    pub relayer: Felt,
    /// The last block in which the pool accepts the spend.
    pub last_block: u64,
    /// Size of the Merkle tree whose root the spend uses.
    pub tree_size: u32,
}

/// A spend that is complete except for its proof.
pub(crate) struct UnprovedSpend {
    pub statement: Statement,
    context: Context,
    witness: Witness,
}

fn new_note(to: &Address, asset: u32, value: u128) -> Result<Note, PoolError> {
    Ok(Note {
        owner: to.owner,
        blinding: random::blinding()?,
        asset,
        value,
    })
}

/// Builds the calls that approve exactly `amount` for the pool and then deposit it, and the attempt
/// to record in the wallet. The account `refund` may reclaim the deposit while it is pending.
pub fn deposit(
    pool: &Pool,
    token: &Token,
    amount: u128,
    to: &Address,
    refund: Felt,
) -> Result<(Attempt, Vec<Call>), PoolError> {
    let note = new_note(to, token.id, amount)?;
    let commitment = note.commitment(&pool.domain)?;
    // The inner hash hides the note's owner.
    let mut data = vec![token.id.into(), amount.into(), note.inner().felt(), refund];
    data.extend(memo::seal(&pool.domain, &commitment, &note, to)?);
    let calls = vec![
        Call::new(
            token.address,
            "approve",
            vec![pool.address, amount.into(), Felt::ZERO],
        )?,
        pool.call("deposit", data)?,
    ];
    let commitment = commitment.felt();
    let opening = address::encode_opening(&note);
    Ok((
        Attempt {
            nullifiers: Vec::new(),
            commitment,
            opening,
            last_block: 0,
            amount,
            fee: 0,
        },
        calls,
    ))
}

impl SpendDraft {
    /// Builds the spend's outputs, statement and witness, and the attempt to record in the wallet.
    pub(crate) fn build(
        &self,
        pool: &Pool,
        keys: &Keys,
        tree: &Tree,
    ) -> Result<(Attempt, UnprovedSpend), PoolError> {
        let domain = pool.domain;
        let (Some(spend_key), Some(nullifier_key), Some(first_input)) =
            (keys.spend, keys.nullifier, self.inputs.first())
        else {
            return Err(PoolError::Internal(
                "a spend was built without keys or input notes".to_owned(),
            ));
        };
        let input = |index: usize| -> Result<Input, PoolError> {
            let Some(owned_note) = self.inputs.get(index) else {
                return Ok(Input::dummy(random::blinding()?));
            };
            Ok(Input {
                blinding: Digest::from_felt(&owned_note.blinding)?,
                value: owned_note.value,
                path: tree.path_at(owned_note.index, self.tree_size)?,
            })
        };
        let input_total: u128 = self.inputs.iter().map(|owned_note| owned_note.value).sum();
        let change = input_total
            .checked_sub(self.amount + self.fee)
            .ok_or(obelysk_notes::Error::Balance)?;
        let own_address = keys.address();
        // The first output is the payee's note, or a note of value 0 for a withdrawal. The second
        // is the change.
        let (payee, to, value) = match self.payee {
            Payee::Wallet(to) => (Felt::ZERO, to, self.amount),
            Payee::Account(account) => (account, own_address, 0),
        };
        let outputs = [
            new_note(&to, first_input.asset, value)?,
            new_note(&own_address, first_input.asset, change)?,
        ];
        let seal = |note: &Note, to| memo::seal(&domain, &note.commitment(&domain)?, note, to);
        let memos = [seal(&outputs[0], &to)?, seal(&outputs[1], &own_address)?];
        let context = Context {
            payee,
            fee: self.fee,
            relayer: self.relayer,
            memos,
            last_block: self.last_block,
        };
        let witness = Witness {
            spend_key,
            nullifier_key,
            inputs: [input(0)?, input(1)?],
            outputs,
        };
        let context_hash = context.hash(pool.chain.id(), pool.address);
        // If the tree is full (`LEAVES`), the statement tells the pool to append neither output.
        let statement = witness.statement(
            domain,
            tree.root_at(self.tree_size)?,
            tree.size() == LEAVES,
            context_hash,
        )?;
        let attempt = Attempt {
            nullifiers: self
                .inputs
                .iter()
                .filter_map(|owned_note| owned_note.nullifier)
                .collect(),
            commitment: statement.commitments[0].felt(),
            opening: address::encode_opening(&outputs[0]),
            last_block: self.last_block,
            amount: self.amount,
            fee: self.fee,
        };
        Ok((
            attempt,
            UnprovedSpend {
                statement,
                context,
                witness,
            },
        ))
    }
}

impl UnprovedSpend {
    /// Generates the proof and returns the arguments of `spend`. The prover verifies the proof
    /// before returning it.
    pub(crate) fn prove(&self) -> Result<Vec<Felt>, PoolError> {
        let proof = obelysk_spend_prover::prove(
            &self.statement,
            &self.witness,
            &Zeroizing::new(random::bytes()?),
        );
        let proof =
            proof.map_err(|e| PoolError::Internal(format!("the spend cannot be proved ({e})")))?;
        Ok(self.statement.calldata(&self.context, &proof))
    }
}
