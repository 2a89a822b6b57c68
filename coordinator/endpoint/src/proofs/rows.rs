//! Reads the state of answers' proofs from the database, and writes the table `proofs`.

use super::promises::{EITHER_VARIANT, PROMISES_OF_ANSWER, Promises};
use super::record::{ERASED, Record, State, StoredProof, Variant};
use super::{Inner, Proofs};
use crate::database::{DatabaseError, Parameter, Row, Session, parameters};
use crate::id::ProofId;
use crate::log::{Entry, Line};
use crate::store::Store;
use obelysk_protocol::transcript::Digest;

/// Maximum number of proofs that are listed for a key.
const MAX_LISTED_PROOFS: u64 = 100;
/// The reason why a deferred proof is not made without its model.
const UNSERVED: &str = "its model is no longer served: `verify_response` may still find another \
    proof of this answer, with `continued=true`";
/// Selects the ids in the first parameter, which is from [`Parameter::column`].
pub(super) const IDS: &str = "(SELECT value->>0 FROM json_rows($1))";

/// Selects the ids and models of the latest answers of the key in this parameter. With `=`, or the limit as a
/// parameter, PostgreSQL may walk through the whole log to find those of a rare key.
pub(super) fn latest_answers(key: &str, limit: u64) -> String {
    format!(
        "(SELECT id, model FROM answers WHERE key_id BETWEEN {key} AND {key} \
         ORDER BY key_id DESC, n DESC LIMIT {limit})"
    )
}

/// The result that a row of `proofs` records.
#[derive(Clone, Debug)]
pub(super) enum Conclusion {
    Proved(StoredProof),
    /// Attempts have failed, for a cause that may pass.
    Failed(String),
    /// Another attempt would not help.
    Refused(String),
    /// It was demanded while the queue was full.
    Deferred,
}

/// One row of `proofs`.
pub(super) struct ProofRow {
    pub id: ProofId,
    pub variant: Variant,
    pub model: Digest,
    pub tokens: u64,
    pub conclusion: Conclusion,
}

/// Writes rows with distinct keys. A stored proof ends only by expiring.
pub(super) const UPSERT: &str = "\
    INSERT INTO proofs (id, variant, model, tokens, state, reason, proved_s, file, parent, proof) \
    SELECT value->>0, CAST(value->>1 AS BIGINT), value->>2, CAST(value->>3 AS BIGINT), value->>4, value->>5, \
        CAST(value->>6 AS BIGINT), value->>7, value->>8, value->>9 \
    FROM json_rows($1) WHERE true \
    ON CONFLICT (id, variant) DO UPDATE SET state = excluded.state, reason = excluded.reason, \
        proved_s = excluded.proved_s, file = excluded.file, parent = excluded.parent, proof = excluded.proof \
    WHERE excluded.state = 'proved' OR proofs.state <> 'proved'";

fn context(id: &str, variant: Variant) -> String {
    format!("proof {id} {}", variant.number())
}

/// Returns the parameter of [`UPSERT`].
pub(super) fn parameter<'a>(
    store: &Store,
    rows: impl IntoIterator<Item = &'a ProofRow>,
) -> Result<Parameter, DatabaseError> {
    let columns = |row: &ProofRow| {
        let (state, reason, proof) = match &row.conclusion {
            Conclusion::Proved(proof) => ("proved", None, Some(proof)),
            Conclusion::Failed(reason) => ("failed", Some(reason), None),
            Conclusion::Refused(reason) => ("refused", Some(reason), None),
            Conclusion::Deferred => ("deferred", None, None),
        };
        let seal = |proof| {
            let context = context(&row.id.to_string(), row.variant);
            store.seal(&context, &serde_json::json!(proof).to_string())
        };
        Ok((
            row.id,
            row.variant.number(),
            hex::encode(row.model),
            row.tokens,
            state,
            reason.map(|it| it.replace('\0', " ")),
            proof.map(|it| it.unix_s),
            proof.map(|it| store.files().name(row.variant, &it.digest)),
            proof.and_then(|it| Some(it.lineage.as_ref()?.parent?.id)),
            proof.map(seal).transpose()?,
        ))
    };
    let rows: Result<Vec<_>, DatabaseError> = rows.into_iter().map(columns).collect();
    Parameter::rows(rows?)
}

/// Opens the column `proof`.
pub(super) fn stored_proof(
    store: &Store,
    id: &str,
    variant: Variant,
    sealed: &str,
) -> Result<StoredProof, DatabaseError> {
    let json = store.unseal(&context(id, variant), sealed)?;
    serde_json::from_str(&json).map_err(|error| DatabaseError::Damaged(error.to_string()))
}

/// Ends the promises of erased answers, and makes their failures final.
pub(super) fn cancel_erased(session: &mut Session, ids: &[String]) -> Result<(), DatabaseError> {
    let parameters = [Parameter::column(ids)?, ERASED.into()];
    let refuse_promised = format!(
        "INSERT INTO proofs (id, variant, model, tokens, state, reason) \
         SELECT DISTINCT id, CASE WHEN variant = {EITHER_VARIANT} THEN 0 ELSE variant END, model, tokens, 'refused', $2 \
         FROM promises WHERE id IN {IDS} \
         ON CONFLICT (id, variant) DO UPDATE SET state = 'refused', reason = $2 WHERE proofs.state <> 'proved'"
    );
    session.write(&refuse_promised, &parameters)?;
    let refuse_others = format!(
        "UPDATE proofs SET state = 'refused', reason = $2 WHERE id IN {IDS} AND state IN ('failed', 'deferred')"
    );
    session.write(&refuse_others, &parameters)?;
    let delete = format!("DELETE FROM promises WHERE id IN {IDS}");
    session.write(&delete, &parameters[..1]).map(drop)
}

impl Inner {
    /// Adds the promises and their progress to a record that has only outcomes.
    fn complete(&self, record: &mut Record, is_served_here: bool) {
        let chosen = self.chosen_variant(record.id, &record.model);
        for variant in [Variant::Own, Variant::Continued, Variant::Compressed] {
            // A turn's own proof is made when its client asks, so it is shown as queued in any case.
            let may_be_chosen = variant == Variant::Own
                || (variant == Variant::Continued && chosen != Some(Variant::Own));
            let is_promised = record.promises.has(Promises::of(variant))
                || (record.promises.has(Promises::ANY) && may_be_chosen);
            if is_promised && record.stored(variant).and_then(State::proof).is_none() {
                let progress = self.progress_of(record.id, variant, &record.model);
                record.set(variant, progress.map_or(State::Queued, State::Proving));
            }
        }
        if record.own == State::NotRequested && record.has_other_proof() {
            record.own = match record.is_erased {
                true => State::Failed(ERASED.to_owned()),
                false => State::Deferred,
            };
        }
        record.is_served = is_served_here || self.other_provers.contains_key(&record.model);
        for wanted in [Variant::Continued, Variant::Own] {
            if !record.is_served && *record.state(wanted) == State::Deferred {
                record.set(record.resolve(wanted), State::Failed(UNSERVED.to_owned()));
            }
        }
    }
}

impl Proofs {
    /// Returns the records of those of these answers that are logged, newest first. This blocks.
    pub(crate) fn logged(&self, answers: &[ProofId]) -> Result<Vec<Record>, DatabaseError> {
        self.records(&format!("a.id IN {IDS}"), &[Parameter::column(answers)?])
    }

    /// Returns the records of a key's latest answers, newest first. This blocks.
    pub(crate) fn latest(&self, key: &str) -> Result<Vec<Record>, DatabaseError> {
        let latest = latest_answers("$1", MAX_LISTED_PROOFS);
        self.records(
            &format!("a.id IN (SELECT id FROM {latest} l)"),
            parameters![key],
        )
    }

    /// Reads all in one statement, so that a proof is seen either as promised or with its outcome.
    fn records(
        &self,
        condition: &str,
        parameters: &[Parameter],
    ) -> Result<Vec<Record>, DatabaseError> {
        let sql = format!(
            "SELECT a.id, a.line, a.leaf, a.model, CAST(CASE WHEN a.body IS NULL THEN 1 ELSE 0 END AS BIGINT), \
                {PROMISES_OF_ANSWER}, \
                (SELECT CAST(COALESCE(SUM(q.is_awaited << CAST(q.variant AS INTEGER)), 0) AS BIGINT) \
                    FROM promises q WHERE q.id = a.id), \
                p.variant, p.state, p.reason, p.proof, p.parent, \
                (SELECT e.proof FROM proofs e WHERE e.id = p.parent AND e.variant = 2) \
             FROM answers a LEFT JOIN proofs p ON p.id = a.id WHERE {condition} ORDER BY a.n DESC"
        );
        let mut records: Vec<Record> = Vec::new();
        for row in self.store.database().read(&sql, parameters)? {
            let id = row.parse(0)?;
            let mut record = match records.pop_if(|last| last.id == id) {
                Some(record) => record,
                None => read_answer(id, &row)?,
            };
            self.read_outcome(&mut record, &row)?;
            records.push(record);
        }
        let inner = self.inner();
        for record in &mut records {
            inner.complete(record, self.models.contains(&record.model));
        }
        Ok(records)
    }

    fn read_outcome(&self, record: &mut Record, row: &Row) -> Result<(), DatabaseError> {
        let Some(number) = row.optional_number(7)? else {
            return Ok(());
        };
        let unknown = || DatabaseError::Damaged("a proof has an unknown state".to_owned());
        let variant = *Variant::ALL.get(number as usize).ok_or_else(unknown)?;
        let id = record.id.to_string();
        let state = match row.text(8)?.as_str() {
            "proved" => State::Proved(stored_proof(&self.store, &id, variant, &row.text(10)?)?),
            // The answer's own proof takes the place of a continued one.
            "failed" if variant != Variant::Continued => State::Failed(format!(
                "{}; POST /v1/proofs/{id}{} tries again",
                row.text(9)?,
                variant.query()
            )),
            "failed" | "refused" => State::Failed(row.text(9)?),
            "expired" => State::Expired,
            "deferred" => State::Deferred,
            _ => return Err(unknown()),
        };
        record.set(variant, state);
        if let Some(sealed) = row.optional_text(12)? {
            let parent = stored_proof(&self.store, &row.text(11)?, Variant::Continued, &sealed)?;
            record.parent_checkpoint = parent.lineage.map(|lineage| lineage.checkpoint);
        }
        Ok(())
    }
}

fn read_answer(id: ProofId, row: &Row) -> Result<Record, DatabaseError> {
    let line: Line = row.json(1)?;
    Ok(Record {
        entry: Some(Entry {
            number: line.n,
            hash: row.hex(2)?,
        }),
        tokens: line.tokens(),
        is_erased: row.number(4)? == 1,
        promises: Promises(row.number(5)?),
        awaited: Promises(row.number(6)?),
        own: State::NotRequested,
        ..Record::answering(id, line.key, row.hex(3)?)
    })
}
