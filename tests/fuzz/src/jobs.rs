//! Fuzzes job specifications from clients and results from nodes, using the coordinator's real
//! checker (the component that verifies those results).

use obelysk_coordinator::ProofChecker;
use obelysk_model::IntegerModel;
use obelysk_net::engine::{Checker as _, GroupWork, Verdict};
use obelysk_protocol::circuit::{Sequence, segment_count};
use obelysk_protocol::verifier::groups::Groups;
use obelysk_protocol::verifier::mode::MODE_FORKED;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_runtime::proving::job_bytes::JobSpec;
use obelysk_runtime::{NodeBackend, NodeSuite};
use obelysk_shard::registration::{register, register_groups};
use obelysk_test_models::toy::{self, DecoderToy};
use std::sync::LazyLock;

/// Output channel counts used to decode a commit: zero, and the toy encoder's.
const CHANNELS: [usize; 2] = [0, 12];

/// A registered toy model, the coordinator's checker for it, and one job.
pub struct JobFixture {
    /// The toy model, with its weights.
    pub model: IntegerModel,
    /// Its registration.
    pub registered: Registered,
    /// The coordinator's checker of node results.
    pub checker: ProofChecker<NodeSuite, NodeBackend>,
    /// The specification of a mode 1 job for this model.
    pub spec: JobSpec,
}

impl JobFixture {
    /// Registers the model with few queries and no grinding, so that a real opening is only a few
    /// kilobytes and no proof of work keeps fuzzed bytes from reaching the checks.
    fn new(model: IntegerModel, ids: Vec<u32>, sequences: Vec<Sequence>) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let security = SecurityParams {
            queries: 2,
            g_seed: 0,
            g_fold: 0,
            g_query: 0,
            ..SecurityParams::standard(1)
        };
        let registered = register::<NodeSuite, _>(
            &NodeBackend::default(),
            &model,
            security,
            [7; 32],
            folder.path(),
            &|_| (),
        )
        .expect("registers");
        let spec = JobSpec::new(
            registered.model_id::<NodeSuite>(),
            MODE_FORKED,
            ids,
            sequences,
        );
        let checker = ProofChecker::new(NodeBackend::default(), [registered.clone()]);
        Self {
            model,
            registered,
            checker,
            spec,
        }
    }

    /// Returns the number of segments of the model.
    pub fn segments(&self) -> usize {
        segment_count(&self.registered.descriptor)
    }
}

/// An encoder with no layers: only the embedding and the head.
pub static ENCODER: LazyLock<JobFixture> = LazyLock::new(|| {
    JobFixture::new(
        toy::model_with_shape(
            5,
            toy::Shape {
                layers: 0,
                ..toy::SMALL
            },
        ),
        vec![1, 2, 3],
        Vec::new(),
    )
});

/// A decoder whose job has a prompt and the completion that the model generates for it.
pub static DECODER: LazyLock<JobFixture> = LazyLock::new(|| {
    let model = toy::decoder(&DecoderToy::default());
    let d = toy::decoder_of(&model);
    let ids = obelysk_model::infer::decoder::generate(d, &model.weights, &[3, 1], 1, &[])
        .expect("generates");
    let ids = [vec![3, 1], ids].concat();
    JobFixture::new(model, ids, vec![Sequence::greedy(2, 1)])
});

/// The same decoder and job, with a layer group for each segment.
pub static GROUPED_DECODER: LazyLock<JobFixture> = LazyLock::new(|| {
    let folder = tempfile::tempdir().expect("a folder");
    let groups = Groups::from_sizes(vec![1; DECODER.segments()]).expect("valid");
    let security = DECODER.registered.security;
    let registered = register_groups::<NodeSuite, _>(
        &NodeBackend::default(),
        &DECODER.model,
        &groups,
        security,
        [7; 32],
        folder.path(),
        &|_| (),
    )
    .expect("registers");
    JobFixture {
        model: DECODER.model.clone(),
        checker: ProofChecker::new(NodeBackend::default(), [registered.clone()]),
        spec: JobSpec {
            model: registered.model_id::<NodeSuite>(),
            ..DECODER.spec.clone()
        },
        registered,
    }
});

/// Fuzzes job blobs. The first byte selects the kind of blob and the rest is decoded as that kind.
/// A decoded blob must re-encode to the same bytes.
pub fn jobs(data: &[u8]) -> bool {
    let Some((choice, blob)) = data.split_first() else {
        return false;
    };
    match choice % 4 {
        0 => {
            let spec = JobSpec::decode(blob);
            // The checker must return an error for any specification, because these models'
            // security parameters are too weak for any job.
            let accepted = [&*ENCODER, &*DECODER]
                .map(|fixture| fixture.checker.job(blob).and_then(|job| job.plan()).is_ok());
            assert_eq!(accepted, [false; 2]);
            let Ok(spec) = spec else { return false };
            assert_eq!(spec.encode(), blob);
            assert_eq!(spec.link_states().is_some(), spec.link.is_some());
            true
        }
        1 => {
            let Ok(challenge) = DECODER.spec.decode_challenge(&DECODER.registered, blob) else {
                return false;
            };
            assert_eq!(challenge.encode(), blob);
            for fixture in [&*ENCODER, &*DECODER] {
                let _ = fixture
                    .spec
                    .open::<NodeSuite>(&fixture.registered, &challenge);
            }
            true
        }
        channels => {
            let channels = CHANNELS[usize::from(channels - 2)];
            let Ok(commit) = DECODER.spec.decode_commit(blob, channels) else {
                return false;
            };
            assert_eq!(commit.encode(), blob);
            true
        }
    }
}

/// Splits a blob with a four-byte length prefix off the front of `rest`. If the input is too short,
/// returns the bytes that remain.
fn take_blob<'a>(rest: &mut &'a [u8]) -> &'a [u8] {
    let Some((length, after)) = rest.split_first_chunk::<4>() else {
        return std::mem::take(rest);
    };
    let (blob, after) = after.split_at(after.len().min(u32::from_le_bytes(*length) as usize));
    *rest = after;
    blob
}

/// Fuzzes the check of one work item, where all data comes from nodes that may be malicious. The
/// input is one byte each for the model, the work kind and the group, then four length-prefixed
/// blobs: two inputs, the public bytes and the result. Returns whether the checker accepts it.
pub fn results(data: &[u8]) -> bool {
    let Some(([model, kind, segment], mut rest)) = data.split_first_chunk::<3>() else {
        return false;
    };
    let fixture = [&*ENCODER, &*GROUPED_DECODER][usize::from(model % 2)];
    let job = fixture
        .checker
        .job(&fixture.spec.encode())
        .expect("the model is known");
    let groups = fixture.registered.groups().count();
    let group = usize::from(*segment) % groups;
    // `extra` is the work item's public input, such as its challenge.
    let [before, after, extra, output] = std::array::from_fn(|_| take_blob(&mut rest));
    let works = [GroupWork::Forward, GroupWork::Commit, GroupWork::Prove];
    let Some(&work) = works.get(usize::from(kind % 5)) else {
        // The assembly, with the same results for every group. It never succeeds, because these
        // models' security parameters are too weak for a proof to be published.
        let _ = job.challenge(&vec![before; groups]);
        return job.assemble(extra, &vec![after; groups]).is_ok();
    };
    // The first group has no input from a previous one.
    let boundaries = [before, after];
    let boundaries = &boundaries[usize::from(group == 0)..];
    job.check(work, group as u32, boundaries, extra, output) == Verdict::Accept
}
