//! Checks that the contract binds the parts of a divided segment to each other: a caller can change
//! neither their order, nor the claims and challenges that they share, and every item counts.

use crate::fixture::VerifierFixture;
use crate::groups::after_held;
use crate::int16::{assert_rejected, calls_to, list_range, single_step, tampered_call};
use crate::joint::{check_submit_command, golden_folder};
use obelysk_chain::calldata::write_claims;
use obelysk_chain::calls::{ContractCall, Limits, register, session_calls_with_division};
use obelysk_chain::{Division, Program, SegmentTrace, Session, parse, session, session_with};
use obelysk_protocol::field::{M31, ONE};
use obelysk_protocol::verifier::proof::Proof;
use obelysk_protocol::verifier::segment::ClaimsProof;
use obelysk_starknet::session::estimate;
use obelysk_starknet::transaction::Call;
use obelysk_starknet::{ChainError, Felt};
use std::ops::Range;

/// The number of runs of claims, of items and of tiles. One more part follows them.
const RUNS: usize = 2;
const ALL_PARTS: Range<usize> = 0..3 * RUNS + 1;
const PAGE_FELTS: usize = 16;

#[derive(Clone)]
struct Part {
    next: Felt,
    code: Vec<Felt>,
    data: Vec<Felt>,
}

/// The arguments of `segment_parts`.
#[derive(Clone)]
struct Segment {
    /// The call up to the segment's index.
    held: Call,
    index: Felt,
    start: Felt,
    zeta: Vec<Felt>,
    challenges: Vec<Felt>,
    page_hashes: Vec<Felt>,
    parts: Vec<Part>,
}

impl Segment {
    fn decode(call: &Call) -> Self {
        let index = after_held(call);
        let zeta = list_range(call, index + 2);
        let challenges = list_range(call, zeta.end);
        let page_hashes = list_range(call, challenges.end);
        let mut at = page_hashes.end + 1;
        let mut parts = Vec::new();
        while let Some(&next) = call.data.get(at) {
            let code = list_range(call, at + 1);
            let data = list_range(call, code.end);
            at = data.end;
            parts.push(Part {
                next,
                code: call.data[code].to_vec(),
                data: call.data[data].to_vec(),
            });
        }
        let mut held = call.clone();
        held.data.truncate(index);
        Self {
            held,
            index: call.data[index],
            start: call.data[index + 1],
            zeta: call.data[zeta].to_vec(),
            challenges: call.data[challenges].to_vec(),
            page_hashes: call.data[page_hashes].to_vec(),
            parts,
        }
    }

    fn call(&self, parts: Range<usize>) -> Call {
        let list = |felts: &Vec<Felt>| [&[Felt::from(felts.len())], &felts[..]].concat();
        let mut call = self.held.clone();
        call.data.extend([self.index, self.start]);
        call.data.extend(
            [&self.zeta, &self.challenges, &self.page_hashes]
                .map(list)
                .concat(),
        );
        call.data.push(parts.len().into());
        for part in &self.parts[parts] {
            call.data.push(part.next);
            call.data
                .extend([&part.code, &part.data].map(list).concat());
        }
        call
    }

    fn with(&self, change: impl FnOnce(&mut Self)) -> Self {
        let mut changed = self.clone();
        change(&mut changed);
        changed
    }
}

/// A session in which every segment is divided.
struct DividedSession {
    /// The calls that register the model and open the session.
    start: [Call; 2],
    /// The segment on which forgeries are tried.
    segment: Segment,
    others: Vec<Call>,
    close: Call,
}

impl DividedSession {
    fn new(verifier: &VerifierFixture, proof: &Proof, trace: &Session, index: usize) -> Self {
        let model = &verifier.model;
        let division = Division::even(model, &trace.programs, RUNS).expect("divides");
        let session =
            session_calls_with_division(model, proof, trace, Felt::ZERO, Limits::FULL, &division);
        let session = session.expect("fits");
        let to_call = |call: &ContractCall| {
            Call::new(verifier.contract, call.entry, call.calldata.clone()).expect("ASCII")
        };
        let [open, middle @ .., close] = &session.calls[..] else {
            panic!("a session is opened and closed")
        };
        let (segment, others): (Vec<_>, Vec<_>) = middle
            .iter()
            .partition(|call| call.label.starts_with(&format!("segment {index} ")));
        let mut pieces = segment
            .into_iter()
            .map(|call| Segment::decode(&to_call(call)));
        let mut segment = pieces.next().expect("a call");
        segment.parts.extend(pieces.flat_map(|piece| piece.parts));
        Self {
            start: [&register(&session.descriptor), open].map(to_call),
            segment,
            others: others.into_iter().map(to_call).collect(),
            close: to_call(close),
        }
    }
}

/// Presents the proof for circuits that it does not satisfy. Its transcript stays valid, so only the
/// sums over the parts can reject it.
async fn check_false_items(verifier: &VerifierFixture, proof: &Proof, honest: &Session) {
    let check = async |index: usize, reason: &str, change: fn(&mut Program)| {
        let mut trace = honest.clone();
        change(&mut trace.programs[index]);
        assert!(session_with(&verifier.model, proof, trace.programs.clone()).is_err());
        let forged = DividedSession::new(verifier, proof, &trace, index);
        let mut calls = forged.start.to_vec();
        calls.extend(
            [0..RUNS + 1, RUNS + 1..forged.segment.parts.len()]
                .map(|parts| forged.segment.call(parts)),
        );
        assert_rejected(verifier, &calls, reason).await;
    };
    check(0, "output", |program| {
        program.sizes.pooled = Some(program.products.len() - 1)
    })
    .await;
    check(2, "output", |program| {
        program.sizes.pooled = Some(program.products.len())
    })
    .await;
    check(0, "products", |program| program.products[0].factors.clear()).await;
    check(1, "final claim", |program| {
        program.constraints[0].1[0].coef += M31::from(1)
    })
    .await;
    check(0, "final claim", |program| {
        program.leaves.last_mut().expect("a leaf").tag += 1
    })
    .await;
    check(2, "final claim", |program| {
        program.relations[0].terms[0].0 += M31::from(1)
    })
    .await;
}

/// Changes claims, a nonce, the tiles and the row challenges, each consistently in all parts.
async fn check_false_runs(verifier: &VerifierFixture, proof: &Proof, honest: &Session) {
    let has_row_rounds = |segment: &SegmentTrace| !segment.rows[0].beta.is_empty();
    let index = honest
        .segments
        .iter()
        .position(has_row_rounds)
        .expect("several rows");
    let check = async |reason: &str, change: &dyn Fn(&mut Program, &mut SegmentTrace)| {
        let mut trace = honest.clone();
        change(&mut trace.programs[index], &mut trace.segments[index]);
        let forged = DividedSession::new(verifier, proof, &trace, index);
        let mut calls = forged.start.to_vec();
        calls.push(forged.segment.call(ALL_PARTS));
        assert_rejected(verifier, &calls, reason).await;
    };
    let check_claims = async |reason: &str, change: &dyn Fn(&mut ClaimsProof)| {
        let mut claims = proof.segments[index].claims.clone();
        change(&mut claims);
        let mut felts = Vec::new();
        write_claims(&claims, &mut felts);
        check(reason, &|_, trace| {
            trace.data[..felts.len()].copy_from_slice(&felts)
        })
        .await;
    };
    let column = honest.programs[index].stack.last().expect("a size").columns[0] as usize;
    check_claims("part: challenges", &|c| c.product.accumulators[0] += ONE).await;
    check_claims("part: challenges", &|c| c.product.weights[0] += ONE).await;
    check_claims("part: challenges", &|c| c.last.columns[column] += ONE).await;
    check_claims("grinding", &|c| c.last.nonces[0] += 1).await;
    check("part: challenges", &|_, trace| trace.rows[0].beta[0] += ONE).await;
    // The first row nonce is the first thing that depends on the absorbed tile weights.
    check("grinding", &|program, _| program.matrices[0].0 -= 1).await;
}

/// Tries contexts that are the same in all calls, but are not those of the proof.
async fn check_false_contexts(verifier: &VerifierFixture, segment: &Segment, trace: &Session) {
    // Seven single values precede rho, kappa and r, and a felt has two of them.
    let points = &trace.segments[0].reading.points;
    let kappa = 7 + points.rho.len();
    let r = kappa + points.kappa.len();
    for at in (0..=7).chain([kappa, r, r + trace.segments[0].reading.r.len() - 1]) {
        let unit = Felt::TWO.pow(124 * (at as u64 % 2));
        let forged = segment.with(|s| s.challenges[at / 2] += unit);
        assert_rejected(verifier, &[forged.call(0..RUNS)], "part: challenges").await;
    }
    let other_start = segment.with(|s| s.start += Felt::ONE);
    assert_rejected(verifier, &[other_start.call(0..1)], "logup layer").await;
    let other_index = segment.with(|s| s.index += Felt::ONE);
    assert_rejected(verifier, &[other_index.call(0..1)], "part: not expected").await;
    let padded = segment.with(|s| {
        let hash = s.page_hashes.last_mut().expect("a page");
        let page = s.parts[RUNS - 1]
            .data
            .as_chunks_mut::<PAGE_FELTS>()
            .0
            .iter_mut()
            .last()
            .expect("a page");
        assert_eq!(page[PAGE_FELTS - 1], Felt::ZERO);
        page[PAGE_FELTS - 1] = Felt::ONE;
        *hash = Program::hash(page);
    });
    assert_rejected(verifier, &[padded.call(0..RUNS)], "padding").await;
}

/// Checks that the hash of a part is not accepted as that of a whole program, nor the reverse.
async fn check_kinds_of_hash(verifier: &VerifierFixture, segment: &Segment) {
    let first = &segment.parts[0];
    let tag = Felt::from_bytes_be_slice(b"program part");
    let mut data = segment.held.data.clone();
    data.push(segment.zeta.len().into());
    data.extend(&segment.zeta);
    data.extend([Felt::ONE, segment.index, segment.start]);
    data.extend([
        Felt::THREE,
        tag,
        Program::hash(&first.code),
        first.next,
        Felt::ZERO,
    ]);
    let as_whole = Call::new(verifier.contract, "joint_segments", data).expect("ASCII");
    assert_rejected(verifier, &[as_whole], "segment: program").await;

    let whole = verifier.submission(Felt::ONE);
    let close = &calls_to(&whole, "close")[0];
    let as_parts = segment.with(|s| s.held.data = close.data[..after_held(close)].to_vec());
    let mut calls = whole
        .model
        .registration(verifier.contract)
        .expect("a call")
        .calls;
    calls.extend(calls_to(&whole, "open"));
    calls.push(as_parts.call(0..1));
    assert_rejected(verifier, &calls, "part: not expected").await;
}

/// Checks that only the session that began a segment can continue it with `next`.
async fn check_other_sessions(verifier: &VerifierFixture, open: &Call, next: &Call) {
    let other_salt = [open, next].map(|call| tampered_call(call, 0));
    assert_rejected(verifier, &other_salt, "part: not expected").await;
    let other_account = verifier.node.account(1).await.expect("an account");
    let steps = single_step(&[open.clone(), next.clone()]);
    let result = estimate(verifier.node.chain(), &other_account, &steps).await;
    assert!(
        matches!(&result, Err(ChainError::WouldRevert { reason, .. }) if reason.contains("part: not expected")),
        "{result:?}"
    );
}

/// Tries everything but the honest part `index`, which is the next one.
async fn check_next_part(verifier: &VerifierFixture, segment: &Segment, index: usize) {
    let own = index..index + 1;
    let forged = |change: &dyn Fn(&mut Segment)| segment.with(change).call(own.clone());
    let mut unexpected = vec![
        forged(&|s| s.parts[index].code[1] += Felt::ONE),
        forged(&|s| s.parts[index].next += Felt::ONE),
    ];
    let neighbours = ALL_PARTS.filter(|other| other.abs_diff(index) == 1);
    unexpected.extend(neighbours.map(|other| segment.call(other..other + 1)));
    if index == 1 {
        unexpected.extend([
            forged(&|s| s.start += Felt::ONE),
            forged(&|s| s.zeta[0] += Felt::ONE),
            forged(&|s| s.challenges[0] += Felt::ONE),
            forged(&|s| s.page_hashes[0] += Felt::ONE),
        ]);
    }
    for call in unexpected {
        assert_rejected(verifier, &[call], "part: not expected").await;
    }
    // Runs of tiles read no pages.
    if !segment.parts[index].data.is_empty() {
        let other_claim = forged(&|s| s.parts[index].data[0] += Felt::ONE);
        assert_rejected(verifier, &[other_claim], "part: page").await;
    }
    let longer = forged(&|s| s.parts[index].data.push(Felt::ZERO));
    assert_rejected(verifier, &[longer], "part: surplus").await;
}

/// Verifies the fixture's proof with every segment divided, and tries forgeries on the way.
pub async fn check_divided_segments(verifier: &VerifierFixture) {
    let proof = parse(&verifier.model, &verifier.proof).expect("parses");
    let trace = session(&verifier.model, &proof).expect("a valid proof");
    check_false_items(verifier, &proof, &trace).await;
    check_false_runs(verifier, &proof, &trace).await;
    let DividedSession {
        start,
        segment,
        others,
        close,
    } = DividedSession::new(verifier, &proof, &trace, 0);
    verifier.send("divided", &single_step(&start)).await;
    check_false_contexts(verifier, &segment, &trace).await;
    check_kinds_of_hash(verifier, &segment).await;
    let steps: Vec<_> = others.chunks(1).flat_map(single_step).collect();
    verifier.send("other parts", &steps).await;
    let other_zeta = segment.with(|s| s.zeta[0] += Felt::ONE).call(ALL_PARTS);
    assert_rejected(verifier, &[other_zeta, close.clone()], "close: segments").await;
    let last = ALL_PARTS.end - 1;
    for index in 0..last {
        check_next_part(verifier, &segment, index).await;
        let step = single_step(&[segment.call(index..index + 1)]);
        verifier.send(&format!("part-{index}"), &step).await;
    }
    assert_rejected(verifier, std::slice::from_ref(&close), "close: segments").await;
    check_next_part(verifier, &segment, last).await;
    let last = segment.call(last..ALL_PARTS.end);
    check_other_sessions(verifier, &start[1], &last).await;
    assert_rejected(verifier, &[last.clone(), last.clone()], "segment: twice").await;
    verifier
        .send("last part", &single_step(&[last, close]))
        .await;
}

#[tokio::test]
#[ignore = "long: sends hundreds of parts, and a text of 454 tokens"]
async fn finely_divided_segments_and_a_long_text_are_verified() {
    const FINE_RUNS: usize = 60;
    let test = "finely_divided_segments_and_a_long_text_are_verified";
    let folder = golden_folder("groups");
    let Some(verifier) = VerifierFixture::with_proof_folder(test, &folder).await else {
        return;
    };
    let model = &verifier.model;
    let proof = parse(model, &verifier.proof).expect("parses");
    let trace = session(model, &proof).expect("a valid proof");
    let division = Division::even(model, &trace.programs, FINE_RUNS).expect("divides");
    let session =
        session_calls_with_division(model, &proof, &trace, Felt::ZERO, Limits::FULL, &division)
            .expect("fits");
    let to_step = |call: ContractCall| {
        single_step(&[Call::new(verifier.contract, call.entry, call.calldata).expect("ASCII")])
    };
    let calls = [register(&session.descriptor)]
        .into_iter()
        .chain(session.calls);
    verifier
        .send("fine", &calls.flat_map(to_step).collect::<Vec<_>>())
        .await;
    check_submit_command(verifier, &folder.join("proof-long.obk")).await;
}
