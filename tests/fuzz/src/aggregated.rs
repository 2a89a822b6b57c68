//! Fuzzes the aggregated opening, the single opening of all segments that nodes compute together in
//! mode 2. At each step the coordinator sends a record, and each segment's node returns its part.
//! Both go through the coordinator's checker of node results.

use super::jobs::{DECODER, JobFixture, take_blob};
use obelysk_node::aggregated_bytes::AggregatedRecord;
use obelysk_node::engine::{
    Checker as _, Engine as _, JoinOutcome, Pieces, Verdict, WorkKind, WorkRequest,
};
use obelysk_node::job_bytes::JobSpec;
use obelysk_node::{ModelFolder, NodeBackend, NodeSuite, ProverEngine};
use obelysk_protocol::verifier::proof::MODE_AGGREGATED;
use obelysk_shard::registration::register;
use std::sync::LazyLock;

/// One recorded step of an honest aggregated opening.
pub struct Step {
    /// The record that the coordinator sent for this step.
    pub record: Vec<u8>,
    /// Each segment's part from the previous step; for the first step, the segment's `Open` result.
    pub before: Vec<Vec<u8>>,
    /// Each segment's part in this step.
    pub parts: Vec<Vec<u8>>,
}

/// An honest run of a job in mode 2, with the results of every stage and every step of the
/// aggregated opening.
pub struct AggregatedFixture {
    spec: Vec<u8>,
    /// Each segment's outgoing hidden state.
    hidden: Vec<Vec<u8>>,
    commits: Vec<Vec<u8>>,
    challenge: Vec<u8>,
    /// Each segment's `Prove` result.
    proves: Vec<Vec<u8>>,
    /// Each segment's `Open` result.
    opens: Vec<Vec<u8>>,
    /// The steps of the aggregated opening, in order.
    pub steps: Vec<Step>,
}

/// An honest run of the toy decoder's job.
pub static AGGREGATED: LazyLock<AggregatedFixture> =
    LazyLock::new(|| AggregatedFixture::run(&DECODER));

fn slices(blobs: &[Vec<u8>]) -> Vec<&[u8]> {
    blobs.iter().map(Vec::as_slice).collect()
}

impl AggregatedFixture {
    fn run(fixture: &JobFixture) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        fixture.model.save(folder.path(), None).expect("saved");
        let security = fixture.registered.security;
        let registered = register::<NodeSuite, _>(
            &NodeBackend::default(),
            &fixture.model,
            security,
            [7; 32],
            folder.path(),
            &|_| (),
        )
        .expect("registers");
        std::fs::write(folder.path().join("registered.obr"), registered.write()).expect("written");
        let opened = ModelFolder::open::<NodeSuite>(folder.path()).expect("opens");
        let engine = ProverEngine::<NodeSuite, _>::new(NodeBackend::default(), [opened]);
        let spec = JobSpec {
            mode: MODE_AGGREGATED,
            ..fixture.spec.clone()
        }
        .encode();
        let work = |kind, s: usize, inputs: &[&[u8]], extra: &[u8]| {
            let model = fixture.spec.model;
            let spec = spec.clone();
            let extra = extra.to_vec();
            let request = WorkRequest {
                job: [0; 32],
                model,
                kind,
                segment: s as u32,
                spec,
                extra,
            };
            let inputs: Vec<Vec<u8>> = inputs.iter().map(|blob| blob.to_vec()).collect();
            engine.run(&request, &inputs, &|_| ()).expect("works").blob
        };
        let mut aggregated = Self {
            spec: spec.clone(),
            hidden: Vec::new(),
            commits: Vec::new(),
            challenge: Vec::new(),
            proves: Vec::new(),
            opens: Vec::new(),
            steps: Vec::new(),
        };
        for s in 0..fixture.segments() {
            let hidden = work(WorkKind::Forward, s, &aggregated.incoming_state(s), &[]);
            let commit = work(WorkKind::Commit, s, &aggregated.incoming_state(s), &[]);
            aggregated.hidden.push(hidden);
            aggregated.commits.push(commit);
        }
        aggregated.challenge = fixture
            .checker
            .challenge(&spec, &slices(&aggregated.commits))
            .expect("the challenge is drawn");
        for s in 0..fixture.segments() {
            let claims = work(
                WorkKind::Prove,
                s,
                &aggregated.incoming_state(s),
                &aggregated.challenge,
            );
            let opened = work(
                WorkKind::Open,
                s,
                &[aggregated.incoming_state(s), vec![&claims]].concat(),
                &aggregated.challenge,
            );
            aggregated.proves.push(claims);
            aggregated.opens.push(opened);
        }
        let mut before = aggregated.opens.clone();
        let mut parts = Vec::new();
        let mut record = Vec::new();
        // The last step returns an error, because a proof with such weak security parameters is
        // never published.
        while let Ok(JoinOutcome::Step(step)) = aggregated.join(&record, &slices(&parts)) {
            record = step;
            parts = (0..fixture.segments())
                .map(|s| work(WorkKind::Joint, s, &aggregated.inputs(s), &record))
                .collect();
            aggregated.steps.push(Step {
                record: record.clone(),
                before,
                parts: parts.clone(),
            });
            before = parts.clone();
        }
        aggregated
    }

    /// Returns the hidden state that enters segment `s`, or nothing for the first segment.
    fn incoming_state(&self, s: usize) -> Vec<&[u8]> {
        s.checked_sub(1)
            .map(|s| self.hidden[s].as_slice())
            .into_iter()
            .collect()
    }

    /// Returns the inputs of segment `s`'s `Joint` work item.
    fn inputs(&self, s: usize) -> Vec<&[u8]> {
        [
            self.incoming_state(s),
            vec![&self.proves[s], &self.opens[s], &self.challenge],
        ]
        .concat()
    }

    /// Lets the coordinator combine the parts of one step. Returns the next step's record or the
    /// finished proof.
    fn join(&self, record: &[u8], parts: &[&[u8]]) -> Result<JoinOutcome, String> {
        let [commits, proves, opens] =
            [&self.commits, &self.proves, &self.opens].map(|blobs| slices(blobs));
        let pieces = Pieces {
            commits: &commits,
            challenge: &self.challenge,
            proves: &proves,
            opens: &opens,
        };
        DECODER
            .checker
            .join(&self.spec, pieces, record, parts)
            .map_err(|e| e.to_string())
    }
}

/// Fuzzes the aggregated opening. The first byte selects the case:
///
/// - decode a record;
/// - check a record, a previous part and a new part for the segment that the second byte selects;
/// - let the coordinator continue from a record and the parts of all segments.
pub fn aggregated(data: &[u8]) -> bool {
    let Some(([choice, segment], mut rest)) = data.split_first_chunk::<2>() else {
        return false;
    };
    let aggregated = &*AGGREGATED;
    let segment = usize::from(*segment) % DECODER.segments();
    match choice % 3 {
        0 => {
            let Ok(record) = AggregatedRecord::decode(rest) else {
                return false;
            };
            assert_eq!(record.encode(), rest);
            let _ = (
                record.step(usize::from(*choice)),
                record.segment_entries(&record.delta, segment),
                record.segment_entries(&record.values, segment),
            );
            record.fits(DECODER.segments(), &DECODER.registered.opening())
        }
        1 => {
            let [record, before, part] = std::array::from_fn(|_| take_blob(&mut rest));
            let inputs = [aggregated.inputs(segment), vec![before]].concat();
            DECODER.checker.check(
                &aggregated.spec,
                WorkKind::Joint,
                segment as u32,
                &inputs,
                record,
                part,
            ) == Verdict::Accept
        }
        _ => {
            let record = take_blob(&mut rest);
            let parts: Vec<&[u8]> = (0..DECODER.segments())
                .map(|_| take_blob(&mut rest))
                .collect();
            match aggregated.join(record, &parts) {
                Ok(JoinOutcome::Proof(_)) => panic!("a proof of a weak model was published"),
                Ok(JoinOutcome::Step(_)) => true,
                Err(_) => false,
            }
        }
    }
}
