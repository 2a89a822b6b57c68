//! Tests link proofs, which show that two registrations with hidden weights commit to the same
//! weights under different masks (epochs). A link can be proved only if the weights are equal.

use obelysk_model::toy::{self, Int16Toy};
use obelysk_model::{IntegerModel, WeightSource as _};
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::field::ONE;
use obelysk_protocol::masks::Key;
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::link::{Link, LinkProof, verify};
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_shard::hiding::{HidingProver, commit_weights, link};
use obelysk_shard::job::JobError;
use obelysk_shard::kernels::simd::Simd;
use tempfile::TempDir;

/// A registration with its weights. The rows are too short for inference proofs, but long enough
/// for links.
struct Case {
    backend: Simd,
    model: IntegerModel,
    secret: Key,
    registered: Registered,
    dir: TempDir,
}

impl Case {
    fn new(secret: u8, change: impl FnOnce(&mut IntegerModel)) -> Self {
        let mut model = toy::int16(&Int16Toy {
            layers: 1,
            hidden_weights: true,
            ..Int16Toy::default()
        });
        if let Descriptor::Int16(descriptor) = &mut model.descriptor {
            descriptor.row_log = 12;
        }
        change(&mut model);
        let backend = Simd::default();
        let secret = Key::new([secret; 32]);
        let dir = tempfile::tempdir().unwrap();
        let descriptor = model.descriptor().clone();
        let security = SecurityParams::with_tails(2);
        let mut registered = Registered {
            descriptor,
            roots: Vec::new(),
            segment_digests: Vec::new(),
            tables: None,
            security,
            manifest: [7; 32],
            epoch: Some([secret.bytes()[0]; 16]),
        };
        let prover = HidingProver {
            backend: &backend,
            registered: &registered,
            model: &model,
            dir: dir.path(),
            secret: &secret,
        };
        registered = commit_weights::<Blake2s, _>(&prover, &|_| ()).unwrap();
        Self {
            backend,
            model,
            secret,
            registered,
            dir,
        }
    }

    fn prover(&self) -> HidingProver<'_, Simd> {
        HidingProver {
            backend: &self.backend,
            registered: &self.registered,
            model: &self.model,
            dir: self.dir.path(),
            secret: &self.secret,
        }
    }
}

#[test]
fn only_equal_weights_can_be_linked() {
    let old = Case::new(1, |_| ());
    let new = Case::new(2, |_| ());
    let bytes = link::<Blake2s, _>(&old.prover(), &new.prover()).unwrap();
    let verify_link = |old: &Case, new: &Case, bytes: &[u8]| {
        verify::<Blake2s>(&old.registered, &new.registered, bytes)
    };
    assert!(verify_link(&old, &new, &bytes).unwrap() > 100.0);
    assert!(verify_link(&new, &old, &bytes).is_err() && verify_link(&old, &old, &bytes).is_err());
    // Changing any field invalidates the proof, and the bytes are canonical.
    let pair = Link::new(&old.registered, &new.registered).unwrap();
    let proof = LinkProof::read(&pair, &bytes).unwrap();
    assert!(proof.write() == bytes);
    let last_index = proof.values.len() - 1;
    let changes: [&dyn Fn(&mut LinkProof); 7] = [
        &|p| p.root[0] ^= 1,
        &|p| p.values[0] += ONE,
        &|p| p.values[last_index] += ONE,
        &|p| p.values.swap(0, 1),
        &|p| p.opening.values[1] += ONE,
        &|p| p.opening.joint[3].0[0] += ONE,
        &|p| p.opening.oracles.swap(0, 1),
    ];
    for (i, change) in changes.into_iter().enumerate() {
        let mut changed = proof.clone();
        change(&mut changed);
        assert!(
            verify_link(&old, &new, &changed.write()).is_err(),
            "change {i}"
        );
    }
    for malformed in [
        &bytes[..bytes.len() - 1],
        &[&bytes[..], &[0]].concat(),
        &bytes[..3],
        &[],
    ] {
        assert!(matches!(
            verify_link(&old, &new, malformed),
            Err(VerifyError::Malformed(_))
        ));
    }

    // Change a single weight by one, in each segment in turn.
    for segment in 0..3 {
        let other = Case::new(3, |model| {
            model.weights.segments[segment].matrices[0].data[5] ^= 1
        });
        let result = link::<Blake2s, _>(&old.prover(), &other.prover());
        assert!(
            matches!(result, Err(JobError::Verify(VerifyError::Opening(_)))),
            "segment {segment}"
        );
    }
    // A different model, or a model whose weights are public, cannot be linked.
    let other = Case::new(4, |model| {
        if let Descriptor::Int16(descriptor) = &mut model.descriptor {
            descriptor.name.push('!');
        }
    });
    assert!(matches!(
        verify_link(&old, &other, &bytes),
        Err(VerifyError::Input(_))
    ));
    // A new epoch may change only the roots: with fewer queries, its proofs would be easier to
    // forge.
    let security = SecurityParams {
        queries: 119,
        ..new.registered.security
    };
    assert!(matches!(
        Link::new(
            &old.registered,
            &Registered {
                security,
                ..new.registered.clone()
            }
        ),
        Err(VerifyError::Input(_))
    ));
    // The same weights in a third epoch need their own link.
    assert!(verify_link(&old, &Case::new(5, |_| ()), &bytes).is_err());
    let without_epoch = Registered {
        epoch: None,
        ..new.registered.clone()
    };
    assert!(matches!(
        verify::<Blake2s>(&old.registered, &without_epoch, &bytes),
        Err(VerifyError::Input(_))
    ));
}
