//! Tests shares: the parts of a job with hidden weights that nodes receive, one per segment. A
//! share must hold only its segment's keys, tampering must be detected, and the model's secret must
//! not reveal hidden text.

use super::super::{make_permit, weight_keys};
use super::*;
use obelysk_model::toy::{self, Int16Toy};
use obelysk_protocol::circuit::Sequence;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::input::HIDDEN_ID;
use obelysk_protocol::verifier::registered::SecurityParams;
use obelysk_protocol::verifier::text::TextOpening;
use obelysk_shard::hiding::SharedKeys;

const SEGMENTS: usize = 5;

fn key(byte: u8) -> Key {
    Key::new([byte; 32])
}

fn hidden_registration() -> Registered {
    let mut descriptor = toy::int16(&Int16Toy {
        layers: 3,
        hidden_weights: true,
        ..Int16Toy::default()
    })
    .descriptor;
    if let Descriptor::Int16(d) = &mut descriptor {
        d.row_log = 16;
    }
    let roots = vec![Some([3; 32]); SEGMENTS];
    let security = SecurityParams::with_tails(2);
    Registered {
        descriptor,
        roots,
        segment_digests: Vec::new(),
        tables: None,
        security,
        manifest: [7; 32],
        epoch: Some([1; 16]),
    }
}

/// Returns a job with a hidden prompt, permitted by the model secret `key(1)`.
fn permitted_job(model: &Registered, number: u64, text: &TextOpening) -> JobSpec {
    let ids = vec![HIDDEN_ID, HIDDEN_ID, 4];
    let sequences = vec![Sequence::greedy(2, 1)];
    let job = JobSpec::new([9; 32], 1, ids, sequences);
    JobSpec {
        permit: Some(make_permit(
            &key(1),
            model,
            number,
            &job,
            Some(text.clone()),
        )),
        ..job
    }
}

fn text_opening() -> TextOpening {
    TextOpening {
        salt: key(2),
        ids: vec![3, 14],
    }
}

fn segment_secret(model: &Registered, segment: usize) -> SegmentSecret {
    SegmentSecret {
        segment,
        key: model.key(&key(1), segment),
    }
}

#[test]
fn a_share_has_the_keys_of_its_segment_and_no_others() {
    let model = hidden_registration();
    let job = permitted_job(&model, 0, &text_opening());
    let shared = job.permit.clone().unwrap().shared;
    let keys = ProofKeys::from_permit(&key(1), shared.clone());
    for segment in 0..SEGMENTS {
        let bytes = Share::for_segment(&job, segment as u32).unwrap().encode();
        let share = Share::decode(&bytes).unwrap().unwrap();
        let contains = |key: &Key| bytes.windows(32).any(|w| w == key.bytes());
        assert_eq!(
            share
                .open(&model, &segment_secret(&model, segment))
                .unwrap(),
            keys.for_segment(segment, SEGMENTS)
        );
        assert!(!contains(&shared.key) && !contains(&key(1)));
        assert_eq!(
            contains(&text_opening().salt),
            [0, SEGMENTS - 1].contains(&segment)
        );
        for other in 0..SEGMENTS {
            // Even the segment's own key is not in plaintext, because the coordinator that extracts
            // the share need not learn it.
            assert!(
                !contains(&keys.for_segment(other, SEGMENTS).own)
                    && !contains(&segment_secret(&model, other).key)
            );
            assert_eq!(
                contains(&shared.key.boundary(other as u32)),
                other == segment || (other + 1) % SEGMENTS == segment
            );
            let other_secret = SegmentSecret {
                segment,
                ..segment_secret(&model, other)
            };
            assert_eq!(share.open(&model, &other_secret).is_ok(), other == segment);
        }
    }
    assert_eq!(Share::for_segment(&job, SEGMENTS as u32), None);
    assert_eq!(
        weight_keys(&key(1), &model),
        (0..SEGMENTS)
            .map(|l| segment_secret(&model, l).key)
            .collect::<Vec<_>>()
    );
}

#[test]
fn a_share_with_any_byte_changed_is_refused() {
    let model = hidden_registration();
    for segment in [0, 2] {
        let bytes = Share::for_segment(&permitted_job(&model, 0, &text_opening()), segment as u32)
            .unwrap()
            .encode();
        let secret = segment_secret(&model, segment);
        let is_accepted = |bytes: &[u8]| {
            Share::decode(bytes)
                .ok()
                .flatten()
                .is_some_and(|share| share.open(&model, &secret).is_ok())
        };
        assert!(is_accepted(&bytes) && !is_accepted(&[&bytes[..], &[0]].concat()));
        for offset in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[offset] ^= 1;
            assert!(
                !is_accepted(&changed) && !is_accepted(&bytes[..offset]),
                "byte {offset}"
            );
        }
    }
    // A permit beyond the proof limit is refused, even if the registrar issued it.
    let over_limit = Share::for_segment(
        &permitted_job(&model, model.max_proofs().unwrap(), &text_opening()),
        1,
    )
    .unwrap();
    assert!(over_limit.open(&model, &segment_secret(&model, 1)).is_err());
}

/// The encoding must be stable: stored jobs contain grants, and nodes of other releases read
/// shares.
#[test]
fn permit_and_share_encodings_match_the_golden_file() {
    let job = permitted_job(&hidden_registration(), 3, &text_opening());
    let lines = [
        job.encode(),
        Share::for_segment(&job, 0).unwrap().encode(),
        Share::for_segment(&job, 1).unwrap().encode(),
    ];
    let lines = lines.map(|bytes| hex::encode(bytes) + "\n");
    assert_eq!(lines.concat(), include_str!("golden.hex"));
}

/// The attacker has the model's secret, the proof with the root of its text, and the permit's
/// number. With the permit's key, the attacker could remove the pads from the boundary values, and
/// use these to confirm a guess of the text.
#[test]
fn the_model_secret_does_not_reveal_hidden_text() {
    let model = hidden_registration();
    let job = permitted_job(&model, 0, &text_opening());
    let pads = |key: Key| SharedKeys { key, text: None }.pads(&model, 2, 0);
    let actual_pads = pads(job.permit.clone().unwrap().shared.key);
    let brute_force = |hash_suffix: &dyn Fn(&[u32]) -> Vec<u8>| {
        let key = |ids: &[u32]| {
            key(1).permit(
                0,
                &blake3::hash(&[job.encode_without_permit(), hash_suffix(ids)].concat()).into(),
            )
        };
        // Try every pair of ids in the toy model's vocabulary of 21 tokens.
        (0..21 * 21)
            .map(|n| [n / 21, n % 21])
            .find(|ids| pads(key(ids)) == actual_pads)
    };
    let with_salt = |salt: Key| move |ids: &[u32]| [salt.text(ids), *salt.bytes()].concat();
    assert_eq!(brute_force(&|_| Vec::new()), None);
    assert_eq!(brute_force(&|_| text_opening().root().to_vec()), None);
    assert_eq!(
        brute_force(&|ids| ids.iter().flat_map(|id| id.to_le_bytes()).collect()),
        None
    );
    assert_eq!(brute_force(&with_salt(key(1))), None);
    assert_eq!(
        brute_force(&with_salt(text_opening().salt)),
        Some([3, 14]),
        "control: with the opening's salt"
    );
}

/// Different proofs never share a key.
#[test]
fn every_change_of_a_job_changes_all_its_keys() {
    let model = hidden_registration();
    let base_job = JobSpec {
        permit: None,
        ..permitted_job(&model, 0, &text_opening())
    };
    let keys = |number: u64, job: &JobSpec, text: TextOpening| {
        let shared = make_permit(&key(1), &model, number, job, Some(text)).shared;
        let keys = ProofKeys::from_permit(&key(1), shared);
        (0..SEGMENTS)
            .map(move |l| keys.for_segment(l, SEGMENTS))
            .flat_map(|keys| [keys.own, keys.edges.boundaries[1].clone()])
    };
    let others = [
        JobSpec {
            ids: vec![HIDDEN_ID, HIDDEN_ID, 5],
            ..base_job.clone()
        },
        JobSpec {
            sequences: vec![Sequence::greedy(1, 2)],
            ..base_job.clone()
        },
        JobSpec {
            mode: 0,
            ..base_job.clone()
        },
        JobSpec {
            model: [8; 32],
            ..base_job.clone()
        },
    ];
    let texts = [
        text_opening(),
        TextOpening {
            salt: key(3),
            ..text_opening()
        },
        TextOpening {
            ids: vec![3, 15],
            ..text_opening()
        },
    ];
    let all = others
        .iter()
        .map(|job| keys(0, job, text_opening()))
        .chain(texts.map(|text| keys(0, &base_job, text)));
    let all: Vec<Key> = all
        .chain([keys(1, &base_job, text_opening())])
        .flatten()
        .collect();
    assert!(
        all.iter()
            .enumerate()
            .all(|(i, key)| !all[..i].contains(key))
    );
}
