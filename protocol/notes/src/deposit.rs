//! A deposit into the shielded pool, as reported by the contract's `Deposited` event. The contract
//! stores only its hash, so its entry points `admit` (turn the deposit into a note) and `reclaim`
//! (refund it) take the full deposit as an argument.

use crate::{Digest, Domain, Error, Felt, commitment};

/// Deposited tokens that are waiting to become a note. All fields are public on chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Deposit {
    /// Sequence number of the deposit, starting at 0.
    pub id: u64,
    /// The account that paid the tokens.
    pub payer: Felt,
    /// The account that may reclaim the tokens while the deposit is pending.
    pub refund: Felt,
    /// The id that the pool assigned to the token.
    pub asset: u32,
    /// Amount in base units.
    pub amount: u128,
    /// The inner hash of the future note, which hides its owner; see [`crate::inner`].
    pub inner: Digest,
}

impl Deposit {
    /// Number of felts in a deposit.
    pub(crate) const FELTS: usize = 6;

    /// Returns the fields as felts, in the order in which they start the `Deposited` event and are
    /// passed to `admit` and `reclaim`.
    #[must_use]
    pub fn felts(&self) -> [Felt; Self::FELTS] {
        [
            self.id.into(),
            self.payer,
            self.refund,
            self.asset.into(),
            self.amount.into(),
            self.inner.felt(),
        ]
    }

    /// The inverse of [`Self::felts`]. Returns `None` if the felts do not encode a deposit.
    #[must_use]
    pub fn from_felts(felts: &[Felt]) -> Option<Self> {
        let &[id, payer, refund, asset, amount, inner] = felts else {
            return None;
        };
        let id = id.try_into().ok()?;
        let asset = asset.try_into().ok()?;
        let amount = amount.try_into().ok()?;
        Some(Self {
            id,
            payer,
            refund,
            asset,
            amount,
            inner: Digest::from_felt(&inner).ok()?,
        })
    }

    /// Returns the note commitment that the pool appends to its tree for this deposit. `domain` is
    /// the hash domain separator that identifies the pool and its chain.
    ///
    /// # Errors
    /// As [`commitment`].
    pub fn commitment(&self, domain: &Domain) -> Result<Digest, Error> {
        commitment(domain, &self.inner, self.asset, self.amount)
    }
}
