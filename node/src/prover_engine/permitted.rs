//! Items with hidden weights: each proof is permitted by whoever registered them, and a segment is proved in one item, under pads that are the proof's own.

use super::{Item, ProverEngine, commit_blob, job_error, same_root};
use crate::engine::{EngineError, WorkKind};
use crate::hidden::{HiddenError, Permitted, bind_seed};
use crate::job_bytes::segment_to_bytes;
use obelysk_protocol::transcript::HashSuite;
use obelysk_shard::hiding::{Committed, Place};
use obelysk_shard::job::Backend;
use obelysk_shard::registration::code_shape;
use std::sync::{Mutex, PoisonError};

/// A committed segment until it is proved, which uses it up.
pub type Sealed<B> = Mutex<Option<Committed<B>>>;

impl<S: HashSuite, B: Backend> ProverEngine<S, B> {
    /// An item's result.
    pub(super) fn permitted(
        &self,
        item: &Item<'_, S, B>,
        kind: WorkKind,
        challenge: &[u8],
        progress: &dyn Fn(u32),
    ) -> Result<Vec<u8>, EngineError> {
        let model = item.model;
        let dir = self.folders().get(&item.spec.model).map(|folder| folder.path.clone()).unwrap_or_default();
        // Also where nothing is proved: whoever gets layers computed can solve for their weights.
        let permitted =
            Permitted::new((&dir, &model.registered), (&item.spec, item.share.as_ref()), item.segment).map_err(refusal)?;
        let place = Place {
            backend: self.backend(),
            registered: &model.registered,
            model: &*model.model,
            dir: &dir,
            secret: &permitted.secret,
        };
        let commit = || place.commit_with::<S>(&item.input, (item.segment, &item.before), &permitted.keys).map_err(job_error);
        let kept = || {
            self.kept.sealed.get_or(item.key, || {
                let committed = commit()?;
                let bytes = committed.bytes(code_shape(&model.registered.descriptor));
                Ok::<_, EngineError>((Mutex::new(Some(committed)), bytes))
            })
        };
        Ok(match kind {
            WorkKind::Forward => {
                let after = place.forward_with(&item.input, (item.segment, &item.before), &permitted.keys).map_err(job_error)?;
                item.state_blob(&after)
            }
            WorkKind::Commit => {
                let kept = kept()?;
                let sealed = kept.lock().unwrap_or_else(PoisonError::into_inner);
                let blob = |sealed: &Committed<B>| commit_blob(item, sealed.root(), sealed.handed()).encode();
                match &*sealed {
                    Some(sealed) => blob(sealed),
                    // Proved in this moment.
                    None => blob(&commit()?),
                }
            }
            WorkKind::Prove => {
                let (job, root) = self.statement(item, challenge)?;
                let sealed = kept()?.lock().unwrap_or_else(PoisonError::into_inner).take();
                self.kept.sealed.remove(&item.key);
                let committed = sealed.map_or_else(commit, Ok)?;
                same_root(root, committed.root())?;
                bind_seed(&dir, &permitted.ticket, &job.seed).map_err(refusal)?;
                progress(500);
                let (proof, around) =
                    place.prove_segment::<S>(&job.statement, &job.seed, item.segment, committed).map_err(job_error)?;
                segment_to_bytes(&around, &proof)
            }
            // All of it was said before.
            WorkKind::Open => Vec::new(),
            WorkKind::Joint => return Err(EngineError::Malformed("a model with hidden weights has no joint steps".to_owned())),
        })
    }
}

/// Whose fault it is: the job's, or that of this node's folder.
fn refusal(error: HiddenError) -> EngineError {
    match error {
        HiddenError::Forbidden | HiddenError::Ungranted | HiddenError::SecondSeed => EngineError::Malformed(error.to_string()),
        _ => EngineError::Model(error.to_string()),
    }
}
