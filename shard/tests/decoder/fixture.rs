//! Provides a registered model that is ready for proving, with weak security parameters that only
//! tests use.

use obelysk_model::IntegerModel;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::transcript::HashSuite;
use obelysk_protocol::verifier::aggregate::verify_reduced;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_shard::job::{Backend, LoadedModel};
use obelysk_shard::local::prove_with_mode;
use obelysk_shard::registration::register;
use tempfile::TempDir;

/// Weak parameters that keep test proofs small and fast. The `g_*` fields are bits of grinding.
pub const TOY_SECURITY: SecurityParams = SecurityParams {
    queries: 12,
    g_seed: 3,
    g_fold: 2,
    g_query: 4,
    ..SecurityParams::standard(1)
};

/// A registered model, with the temporary folder that holds its files.
pub struct ModelFixture<S: HashSuite, B: Backend> {
    pub model: IntegerModel,
    pub registered: Registered,
    pub loaded: LoadedModel<S, B>,
    pub dir: TempDir,
}

impl<S: HashSuite, B: Backend> ModelFixture<S, B> {
    pub fn new(backend: &B, model: IntegerModel) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let registered =
            register::<S, B>(backend, &model, TOY_SECURITY, [7; 32], dir.path(), &|_| ()).unwrap();
        let loaded = LoadedModel::new(registered.clone(), model.clone(), dir.path().to_path_buf());
        Self {
            model,
            registered,
            loaded,
            dir,
        }
    }

    /// Proves the input, verifies the proof and returns its bytes.
    pub fn prove_and_verify(&self, backend: &B, input: &PublicInput) -> Vec<u8> {
        self.prove_and_verify_in(backend, input, Mode::Forked)
    }

    /// Like [`Self::prove_and_verify`], in the given mode.
    pub fn prove_and_verify_in(&self, backend: &B, input: &PublicInput, mode: Mode) -> Vec<u8> {
        let bytes = prove_with_mode(backend, &self.loaded, input, mode, &|_, _, _| ())
            .unwrap()
            .0
            .write();
        let verified = verify_reduced::<S>(&self.registered, &bytes).unwrap();
        assert_eq!(
            (verified.ids, verified.sequences),
            (input.ids.clone(), input.sequences.clone())
        );
        assert!(verified.output.is_empty());
        bytes
    }
}
