//! Commits to the downloaded weights of a model without layer groups, one segment at a time.

use obelysk_model::StoredModel;
use obelysk_protocol::transcript::{HashSuite as _, Poseidon252};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_shard::registration::{Codewords, committed_bytes, oracle_path, rebuild_segment};

use super::files::{CachedModel, commit_error, invalid_model, write_atomically};
use obelysk_net::error::TransportError;
use obelysk_runtime::NodeSuite;
use obelysk_runtime::proving::hidden;
use obelysk_runtime::register::encoder::Encoder;

/// With joint trees, a segment has no committed weights of its own. Their file then only records
/// that its weights match the registration.
const CHECKED_MARKER: &[u8] = b"checked\n";

/// Returns the size of the file with a segment's committed weights.
pub(crate) fn committed_file_bytes(
    registered: &Registered,
    codewords: Codewords,
    segment: usize,
) -> u64 {
    if registered.is_joint() {
        return CHECKED_MARKER.len() as u64;
    }
    // A registration has an epoch only if its weights are hidden, and the codewords of hidden
    // weights are never stored.
    let codewords = if registered.has_hidden_weights() {
        Codewords::Recomputed
    } else {
        codewords
    };
    committed_bytes(&registered.descriptor, codewords, segment)
}

impl CachedModel {
    /// Commits to a segment's weights, which also checks them against the registered root.
    pub(super) fn commit_segment(
        &self,
        encoder: &Encoder<'_>,
        segment: u32,
        codewords: Codewords,
    ) -> Result<(), TransportError> {
        let path = &self.folder.path;
        let model = &self.manifest.model;
        let weights =
            StoredModel::open(path, 0).map_err(|e| invalid_model(model, &e.to_string()))?;
        let registered = &self.folder.registered;
        let segment = segment as usize;
        let commit_result = match registered.suite() {
            _ if registered.has_hidden_weights() => {
                hidden::commit_segment(encoder, &self.folder, &weights, segment)
            }
            Poseidon252::ID => rebuild_segment::<Poseidon252, _>(
                encoder, &weights, registered, path, codewords, segment,
            ),
            _ => rebuild_segment::<NodeSuite, _>(
                encoder, &weights, registered, path, codewords, segment,
            ),
        };
        commit_result.map_err(|error| commit_error(path, model, error))?;
        if registered.is_joint() {
            write_atomically(&oracle_path(path, segment), CHECKED_MARKER)?;
        }
        Ok(())
    }
}
