//! Golden tests for the version 1 headers of the catalog, generation and stage services, on which
//! machines of different releases must agree.

use obelysk_protocol::circuit::Sampling;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::stages::{Chunk, ChunkKind, FromNode, PassTime, Prefix, ToNode, Upload};
use super::{catalog, generate};
use crate::identity::Id;

#[track_caller]
fn assert_matches_next_line<T: Serialize + DeserializeOwned + PartialEq + std::fmt::Debug>(
    lines: &mut std::str::Lines<'_>,
    header: &T,
) {
    let line = lines.next().unwrap();
    assert_eq!(serde_json::to_string(header).unwrap(), line);
    assert_eq!(serde_json::from_str::<T>(line).unwrap(), *header);
}

#[test]
fn resident_weights_leave_room_to_prove_a_large_segment() {
    let limit = |memory: u64| super::stages::resident_limit(memory / 8 * 3, memory, 2_000);
    assert_eq!([8_000, 32_000, 64_000].map(limit), [0, 10_000, 24_000]);
}

#[test]
fn headers_match_golden_bytes() {
    let lines = &mut include_str!("golden.jsonl").lines();
    let model = Id([0xab; 32]);
    let prefix = Prefix::new(7, 8);
    let prompt = generate::Prompt::new(
        vec![1],
        2,
        Some(Sampling {
            temperature: 3,
            seed: 4,
        }),
    );
    assert_matches_next_line(lines, &catalog::Request::Find("tiny".to_owned()));
    assert_matches_next_line(lines, &catalog::Response::NotFound(vec!["a".to_owned()]));
    assert_matches_next_line(
        lines,
        &generate::Request::new(model.0, vec![prompt], vec![5]),
    );
    assert_matches_next_line(
        lines,
        &generate::Update::Token {
            prompt: 0,
            id: 1,
            last: true,
            speculated: false,
            notes: Default::default(),
        },
    );
    assert_matches_next_line(
        lines,
        &ToNode::Load {
            model,
            order: 1,
            segments: 2..3,
            resident: true,
        },
    );
    assert_matches_next_line(
        lines,
        &ToNode::Run {
            model,
            pass: 1,
            segments: 2..3,
            chunks: vec![Chunk::new(4, 5..6, ChunkKind::Padding(prefix))],
            mirrored: Vec::new(),
            keeps_stages: false,
        },
    );
    assert_matches_next_line(
        lines,
        &ToNode::Export {
            model,
            export: 1,
            prefixes: vec![prefix],
        },
    );
    assert_matches_next_line(
        lines,
        &FromNode::Offer {
            models: vec![(model, 0..1)],
            memory_bytes: 2,
            weight_bytes: 3,
            sequence_bytes: 4,
            gpu_bytes: None,
            has_gpu: false,
            gpus: None,
            process: None,
            only_proves: false,
            generation: None,
        },
    );
    assert_matches_next_line(
        lines,
        &FromNode::Loading {
            model,
            order: 1,
            done: 2,
            resident: 3,
            gpus: None,
        },
    );
    assert_matches_next_line(
        lines,
        &Upload::HiddenState {
            model,
            export: 1,
            segment: 2,
            input: model,
            output: model,
        },
    );
    assert_matches_next_line(lines, &generate::DraftSource::from("tiny"));
    assert_matches_next_line(
        lines,
        &ChunkKind::Drafted {
            draft_tokens: 1,
            prompt_tokens: 2,
            sampling: None,
        },
    );
    for frame in [
        ToNode::Rows {
            model,
            segment: 1,
            sequence: 2,
            start: 3,
        },
        ToNode::Cache {
            model,
            export: 1,
            prefixes: vec![prefix],
            is_stage: true,
        },
        ToNode::Fetch {
            model,
            export: 1,
            digest: model,
            length: 2,
        },
        ToNode::Drained,
    ] {
        assert_matches_next_line(lines, &frame);
    }
    for frame in [
        FromNode::Rows {
            model,
            pass: 1,
            segment: 2,
        },
        FromNode::Cached {
            model,
            export: 1,
            states: [(2, model)].into(),
        },
        FromNode::Draining,
    ] {
        assert_matches_next_line(lines, &frame);
    }
    let mut request = generate::Request::new(model.0, Vec::new(), Vec::new());
    request.id = Some(Id([1; 16]));
    assert_matches_next_line(lines, &request);
    assert_matches_next_line(lines, &generate::Update::OverQuota("a".to_owned()));
    for frame in [
        ToNode::Rerun {
            model,
            pass: 1,
            segments: 2..3,
            chunk: Chunk::new(4, 5..6, ChunkKind::Text),
        },
        ToNode::EndRerun,
    ] {
        assert_matches_next_line(lines, &frame);
    }
    for frame in [
        FromNode::Rerun {
            model,
            pass: 1,
            scored: Some(Vec::new()),
        },
        FromNode::Output {
            model,
            pass: 1,
            scored: Vec::new(),
            time: Some(PassTime {
                cpu_us: 2,
                gpu_us: 3,
            }),
            notes: Default::default(),
        },
    ] {
        assert_matches_next_line(lines, &frame);
    }
    assert_eq!(lines.next(), None);
}
