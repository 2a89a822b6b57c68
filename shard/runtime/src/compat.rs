//! Former names of items that `obelysk-node` re-exports, so that programs written against earlier
//! releases keep compiling. Do not use them in new code.

pub(crate) mod hidden {
    pub use crate::proving::hidden::ProofCounter as Count;
}

pub(crate) mod job_bytes {
    pub use crate::proving::job_bytes::strip_salt as unsalted;
    use crate::proving::job_bytes::{Boundaries, JobBytesError, decode_claims, decode_segment};
    use obelysk_protocol::circuit::segment::Circuit;
    use obelysk_protocol::verifier::proof::SegmentProof;
    use obelysk_protocol::verifier::registered::Registered;
    use obelysk_protocol::verifier::segment::ClaimsProof;

    #[doc(hidden)]
    pub fn claims_from_bytes(
        data: &[u8],
        (model, tokens): (&Registered, usize),
        (segment, circuit): (usize, &Circuit),
    ) -> Result<(Boundaries, ClaimsProof), JobBytesError> {
        decode_claims(data, model, tokens, segment, circuit)
    }

    #[doc(hidden)]
    pub fn segment_from_bytes(
        data: &[u8],
        (model, tokens): (&Registered, usize),
        (segment, circuit): (usize, &Circuit),
    ) -> Result<(Boundaries, SegmentProof), JobBytesError> {
        decode_segment(data, model, tokens, segment, circuit)
    }
}

pub(crate) mod local_prover {
    pub use crate::proving::local_prover::load_metered_gpu as load_metered_card;
}

impl crate::proving::device::DeviceChoice {
    #[doc(hidden)]
    pub fn names(&self, index: usize) -> bool {
        Self::includes(self, index)
    }
}

impl crate::proving::hidden::ProofCounter {
    #[doc(hidden)]
    pub fn of(model: &crate::models::model_folder::ModelFolder) -> Option<Self> {
        Self::for_model(model)
    }

    #[doc(hidden)]
    pub fn left(&self) -> Result<u64, crate::proving::hidden::HiddenError> {
        Self::remaining(self)
    }
}

impl crate::proving::hidden::Share {
    #[doc(hidden)]
    pub fn of(job: &crate::proving::job_bytes::JobSpec, segment: u32) -> Option<Self> {
        Self::for_segment(job, segment)
    }
}

impl crate::proving::job_bytes::JobSpec {
    #[doc(hidden)]
    pub fn asked(&self) -> Vec<u8> {
        Self::encode_without_permit(self)
    }
}

impl crate::models::model_folder::ModelFolder {
    #[doc(hidden)]
    pub fn in_parts(self) -> Self {
        Self::into_partial(self)
    }

    #[doc(hidden)]
    pub fn of_suite<S: obelysk_protocol::transcript::HashSuite>(
        &self,
    ) -> Result<(), crate::models::model_folder::ModelFolderError> {
        Self::check_suite::<S>(self)
    }

    #[doc(hidden)]
    pub fn load_parted<
        S: obelysk_protocol::transcript::HashSuite,
        B: obelysk_shard::job::Backend,
    >(
        &self,
        (weights_bytes, tiles_bytes): (usize, usize),
        progress: &dyn Fn(u32),
    ) -> Result<obelysk_shard::job::LoadedModel<S, B>, crate::models::model_folder::ModelFolderError>
    {
        Self::load_with_limits::<S, B>(self, weights_bytes, tiles_bytes, progress)
    }
}
