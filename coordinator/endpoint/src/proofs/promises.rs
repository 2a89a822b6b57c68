//! Writes the table `promises`, which has a row for each proof that is still to be made.

use super::Variant;
use crate::database::{DatabaseError, Parameter, Session};
use crate::id::ProofId;
use crate::log::Record;
use obelysk_protocol::transcript::Digest;

/// A subquery for the [`Promises`] of the answer `a`.
pub(super) const PROMISES_OF_ANSWER: &str = "(SELECT CAST(COALESCE(SUM(1 << CAST(q.variant AS INTEGER)), 0) AS BIGINT) \
    FROM promises q WHERE q.id = a.id)";

/// The `variant` of a promise that either an own or a continued proof keeps.
pub(crate) const EITHER_VARIANT: u64 = Variant::ALL.len() as u64;

/// A set of one answer's promises, with a bit for each value of the column `variant`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Promises(pub(super) u64);

impl Promises {
    /// Its own or its continued proof, whichever costs less. The queue may change its choice while the
    /// answer waits.
    pub(super) const ANY: Self = Self(1 << EITHER_VARIANT);

    pub(super) const fn of(variant: Variant) -> Self {
        Self(1 << variant.number())
    }

    /// Whether the two sets have a promise in common.
    pub(super) const fn has(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    pub(super) const fn add(&mut self, other: Self) {
        self.0 |= other.0;
    }

    /// Returns their values in the column `variant`.
    pub(super) fn numbers(self) -> impl Iterator<Item = u32> {
        (0..=Self::ANY.0.ilog2()).filter(move |number| self.0 >> number & 1 == 1)
    }

    /// Returns the variant of a single promise, unless the queue chooses it.
    pub(super) fn variant(self) -> Option<Variant> {
        Variant::ALL.into_iter().find(|it| Self::of(*it) == self)
    }
}

/// One row of the table.
#[derive(Clone, Debug)]
pub(super) struct Promise {
    pub id: ProofId,
    pub kind: Promises,
    pub model: Digest,
    pub key: String,
    pub tokens: u64,
    pub is_awaited: bool,
}

/// Adds promises, except for proofs that are stored. One that exists can only become awaited. The holder finds
/// those of new answers by their place in the log, and the others by the time, if `$2` is 1.
pub(super) const INSERT: &str = "\
    INSERT INTO promises (id, variant, model, key_id, tokens, is_awaited, queued_ms, changed_ms) \
    SELECT r.value->>0, CAST(r.value->>1 AS BIGINT), r.value->>2, r.value->>3, CAST(r.value->>4 AS BIGINT), \
        CAST(r.value->>5 AS BIGINT), now_ms(), now_ms() * $2 \
    FROM json_rows($1) r \
    WHERE NOT EXISTS (SELECT 1 FROM proofs p \
        WHERE p.id = r.value->>0 AND p.variant = CAST(r.value->>1 AS BIGINT) AND p.state = 'proved') \
    ON CONFLICT (id, variant) DO UPDATE SET is_awaited = 1, changed_ms = excluded.changed_ms \
    WHERE excluded.is_awaited > promises.is_awaited";

/// Returns the parameters of [`INSERT`].
pub(super) fn parameters(
    promises: &[Promise],
    is_with_answers: bool,
) -> Result<[Parameter; 2], DatabaseError> {
    let rows = promises.iter().map(|it| {
        let (variant, model) = (it.kind.0.ilog2(), hex::encode(it.model));
        (
            it.id,
            variant,
            model,
            &it.key,
            it.tokens,
            u8::from(it.is_awaited),
        )
    });
    Ok([Parameter::rows(rows)?, u64::from(!is_with_answers).into()])
}

/// Returns the promises that come with these answers.
pub(super) fn of_answers(records: &[Record]) -> Vec<Promise> {
    let answers = records.iter().map(|it| &it.answer).filter(|it| it.prove);
    let promises = answers.map(|answer| Promise {
        id: answer.id,
        kind: Promises::ANY,
        model: answer.model,
        key: answer.key.clone(),
        tokens: answer.ids.len() as u64,
        is_awaited: false,
    });
    promises.collect()
}

/// Promises the proofs of those answers that are to be proved, in the transaction that logs them.
pub(crate) fn promise(session: &mut Session, records: &[Record]) -> Result<(), DatabaseError> {
    let promises = of_answers(records);
    if !promises.is_empty() {
        session.write(INSERT, &parameters(&promises, true)?)?;
    }
    Ok(())
}
