//! Tests the pipeline with mock stages that forward each row's token, and a head that answers with
//! the number of rows it has seen.

use obelysk_net::identity::Id;
use obelysk_net::service::head::HeadRequest;
use obelysk_net::service::score::Scoring;
use obelysk_net::service::stages::{ChunkKind, MAX_PASS_ROWS, to_payload};
use obelysk_protocol::circuit::decoding::{Decoding, DecodingOption};
use obelysk_protocol::circuit::{self, lists::SequenceLists};

use super::*;
use crate::generation::fairness::tests::account;

pub(in crate::generation) const OWN: Account = account(1, 1);
const OTHER: Account = account(2, 1);

pub(in crate::generation) fn pipeline(hosts: &[u64]) -> Pipeline {
    let shape = ModelShape {
        segment_bytes: vec![1; 4],
        groups: Vec::new(),
        can_generate: true,
        widths: vec![1; 4],
        proof_rows: 900,
        stream_bits: 24,
        vocab_size: 1000,
        context_length: 900,
        cache_row_bytes: 4,
        hybrid: None,
        logit_fraction_bits: None,
    };
    let mut pipeline = Pipeline::new(shape);
    set_route(&mut pipeline, hosts);
    pipeline
}

/// Gives each host one of the model's four segments, and the last host all remaining ones.
pub(in crate::generation) fn set_route(pipeline: &mut Pipeline, hosts: &[u64]) {
    let end = |i: u32| {
        if i as usize + 1 == hosts.len() {
            4
        } else {
            i + 1
        }
    };
    let route = (0..).zip(hosts).map(|(i, &host)| Hop {
        host: HostId(host),
        segments: i..end(i),
    });
    let nodes: Vec<_> = hosts.iter().map(|host| Id([*host as u8; 32])).collect();
    pipeline.set_route(route.collect(), &nodes);
}

/// Answers a pass as a mock stage would, and returns the pipeline's outputs.
fn answer_pass(pipeline: &mut Pipeline, pass: &Pass) -> Vec<PipelineOutput> {
    let tokens_of = |chunk: &Chunk| {
        let count = chunk.kind.chosen_tokens();
        (chunk.rows.end + 1 - count) as i32..=chunk.rows.end as i32
    };
    let tokens: Vec<i32> = pass.chunks.iter().flat_map(tokens_of).collect();
    let output = if pass.hop.segments.end == 4 {
        to_payload(&tokens)
    } else {
        pass.payload.clone()
    };
    let scored = (pass.chunks.iter()).filter_map(|chunk| chunk.kind.listed_tokens().map(exact));
    pipeline
        .handle_output(pass.hop.host, pass.number, &output, scored.collect())
        .unwrap()
}

/// Runs until nothing is left to do. Returns the outputs and the passes of each round.
fn run_until_idle(pipeline: &mut Pipeline) -> (Vec<PipelineOutput>, Vec<Vec<Pass>>) {
    let mut outputs = Vec::new();
    let mut rounds = Vec::new();
    loop {
        let passes = pipeline.next_passes();
        if passes.is_empty() {
            return (outputs, rounds);
        }
        passes
            .iter()
            .for_each(|pass| outputs.extend(answer_pass(pipeline, pass)));
        rounds.push(passes);
    }
}

/// Returns a sequence's tokens as (id, whether it is the last).
fn tokens_of(outputs: &[PipelineOutput], wanted_sequence: u64) -> Vec<(u32, bool)> {
    let token = |output: &PipelineOutput| match *output {
        PipelineOutput::Token {
            sequence,
            id,
            is_last: last,
            ..
        } if sequence == wanted_sequence => Some((id, last)),
        _ => None,
    };
    outputs.iter().filter_map(token).collect()
}

#[test]
fn a_long_prompt_keeps_all_stages_busy_and_requests_share_passes() {
    let mut pipeline = pipeline(&[1, 2, 3]);
    let long = pipeline.start(OWN, Prompt::new(vec![5; 90], 2, None), Vec::new());
    let short = pipeline.start(OWN, Prompt::new(vec![6; 3], 9, None), vec![4]);
    let (outputs, rounds) = run_until_idle(&mut pipeline);
    assert_eq!(tokens_of(&outputs, long), [(90, false), (91, true)]);
    assert_eq!(
        tokens_of(&outputs, short),
        [(3, false), (4, true)],
        "it stops at its end token"
    );
    assert_eq!(rounds[0][0].chunks.len(), 2);
    assert_eq!(rounds[2].len(), 3);
    let find = |ids: &[u32], completion: &[u32]| {
        let mut text = Prompt::new(ids.to_vec(), completion.len(), None);
        text.completion = completion.to_vec();
        pipeline.find_retained(OWN.owner, &text).next()
    };
    assert_eq!(
        [find(&[6; 3], &[3, 4]), find(&[6; 3], &[3])],
        [Some(short); 2]
    );
    assert_eq!(
        [find(&[6; 3], &[3, 5]), find(&[6; 2], &[6, 3])],
        [None; 2],
        "the stages did not generate these"
    );
    // Each sequence keeps a row for every token except its last: `90 + 2 - 1` and `3 + 2 - 1`.
    assert_eq!(pipeline.reserved_rows(), 91 + 4);
}

#[test]
fn passes_respect_the_row_limit_and_the_context_length_ends_a_completion() {
    let mut pipeline = pipeline(&[1]);
    let sequences =
        [0, 1].map(|_| pipeline.start(OWN, Prompt::new(vec![5; 899], 10, None), Vec::new()));
    let (outputs, rounds) = run_until_idle(&mut pipeline);
    assert!(
        rounds
            .iter()
            .flatten()
            .all(|pass| pass.payload.len() <= MAX_PASS_ROWS * 4)
    );
    assert!(
        sequences
            .iter()
            .all(|sequence| tokens_of(&outputs, *sequence) == [(899, false), (900, true)])
    );
}

#[test]
fn a_new_route_replays_unfinished_sequences_and_repeats_no_token() {
    let mut pipeline = pipeline(&[1, 2]);
    let finished = pipeline.start(OWN, Prompt::new(vec![7], 1, None), Vec::new());
    let sequence = pipeline.start(OWN, Prompt::new(vec![5, 5], 3, None), Vec::new());
    let mut outputs = Vec::new();
    for _ in 0..3 {
        let pass = pipeline.next_passes().remove(0);
        outputs.extend(answer_pass(&mut pipeline, &pass));
    }
    let stale_pass = pipeline.next_passes().remove(0);
    set_route(&mut pipeline, &[1, 9]);
    assert_eq!(pipeline.take_released(), [finished]);
    assert_eq!(answer_pass(&mut pipeline, &stale_pass), []);
    let (later_outputs, rounds) = run_until_idle(&mut pipeline);
    assert_eq!(from_payload(&rounds[0][0].payload), [5, 5, 2]);
    outputs.extend(later_outputs);
    assert_eq!(
        tokens_of(&outputs, sequence),
        [(2, false), (3, false), (4, true)]
    );
}

#[test]
fn padding_passes_every_stage_and_gets_no_token() {
    let mut pipeline = pipeline(&[1, 2]);
    let sequence = pipeline.start_padding(OWN, Prefix::new(77, 3), 40);
    let (outputs, rounds) = run_until_idle(&mut pipeline);
    assert!(outputs.is_empty() && pipeline.has_rows(Prefix::new(sequence, 40)));
    assert!(
        rounds
            .iter()
            .flatten()
            .flat_map(|pass| &pass.chunks)
            .all(|chunk| chunk.kind == ChunkKind::Padding(Prefix::new(77, 3)))
    );
}

#[test]
fn malformed_answers_are_errors_and_other_nodes_cannot_answer() {
    // The cases are: one row too many, a value outside the signed 24-bit range, no token, and two
    // tokens outside the vocabulary.
    for (hosts, invalid_payload) in [
        (&[1, 2][..], &[1, 2][..]),
        (&[1, 2], &[1 << 23]),
        (&[1], &[]),
        (&[1], &[1000]),
        (&[1], &[-1]),
    ] {
        let mut pipeline = pipeline(hosts);
        pipeline.start(OWN, Prompt::new(vec![5], 3, None), Vec::new());
        let pass = pipeline.next_passes().remove(0);
        assert_eq!(
            pipeline.handle_output(HostId(2), pass.number, &to_payload(&[1]), Vec::new()),
            Ok(Vec::new())
        );
        assert!(
            pipeline
                .handle_output(
                    HostId(1),
                    pass.number,
                    &to_payload(invalid_payload),
                    Vec::new()
                )
                .is_err(),
            "{invalid_payload:?}"
        );
    }
}

fn exact(tokens: Range<usize>) -> ScoredTokens {
    ScoredTokens::new(tokens, Ok(SequenceLists::default()))
}

/// Returns a text of 40 rows, whose completion has 38 tokens.
fn given_text() -> Prompt {
    let lengths = circuit::Sequence::greedy(3, 38);
    Prompt::given(&[5; 41], lengths, Scoring::new(None, None))
}

#[test]
fn a_new_route_scores_no_token_twice_and_retains_the_rows() {
    let mut pipeline = pipeline(&[1, 2]);
    let sequence = pipeline.start(OWN, given_text(), Vec::new());
    let mut outputs = Vec::new();
    for _ in 0..2 {
        for pass in pipeline.next_passes() {
            outputs.extend(answer_pass(&mut pipeline, &pass));
        }
    }
    set_route(&mut pipeline, &[1, 8, 9]);
    outputs.extend(run_until_idle(&mut pipeline).0);
    let expected = [0..18, 18..30, 30..38].map(|tokens| PipelineOutput::Scored {
        sequence,
        is_last: tokens.end == 38,
        part: exact(tokens),
    });
    assert_eq!(outputs, expected);
    assert_eq!(
        pipeline.find_retained(OWN.owner, &given_text()).next(),
        Some(sequence)
    );
}

#[test]
fn wrong_lists_advance_no_sequence_of_their_pass() {
    for scored in [
        Vec::new(),
        vec![exact(0..33)],
        vec![exact(1..34)],
        vec![exact(0..34); 2],
    ] {
        let mut pipeline = pipeline(&[1]);
        pipeline.start(OWN, given_text(), Vec::new());
        let generated = pipeline.start(OWN, Prompt::new(vec![5], 1, None), Vec::new());
        let pass = pipeline.next_passes().remove(0);
        assert_eq!(
            pipeline.handle_output(HostId(1), pass.number, &to_payload(&[7]), scored),
            Err(InvalidOutput::Lists)
        );
        set_route(&mut pipeline, &[2]);
        let (outputs, _) = run_until_idle(&mut pipeline);
        assert_eq!(tokens_of(&outputs, generated), [(1, true)]);
        assert_eq!(outputs.len(), 3);
    }
}

#[test]
fn drafts_save_round_trips() {
    // The prompt contains its own completion, 30 to 54, with one wrong token.
    let mut prompt: Vec<u32> = (30..60).collect();
    prompt[15] = 7;
    let expected: Vec<_> = (30..=54).map(|id| (id, id == 54)).collect();
    let round_trips = [Source::None, Source::Prompt].map(|source| {
        let mut pipeline = pipeline(&[1]);
        let sequence = pipeline.start(OWN, Prompt::new(prompt.clone(), 99, None), vec![54]);
        pipeline.set_draft_source(sequence, source);
        let (outputs, rounds) = run_until_idle(&mut pipeline);
        assert_eq!(tokens_of(&outputs, sequence), expected);
        assert_eq!(pipeline.reserved_rows(), 54);
        rounds.len()
    });
    assert_eq!(round_trips, [25, 9]);
}

#[test]
fn a_masked_sequence_waits_for_each_mask_and_takes_only_its_tokens() {
    let mut pipeline = pipeline(&[1]);
    let mut prompt = Prompt::new(vec![5; 3], 2, None);
    prompt.is_masked = true;
    let masked = pipeline.start(OWN, prompt, Vec::new());
    assert!(pipeline.next_passes().is_empty());
    // Otherwise a job that omits the masks could get the last stage blamed.
    assert!(!pipeline.is_own_text(masked));
    pipeline.prompt_mut(masked).unwrap().masks = [[7].into_iter().collect()].into();
    let plain = pipeline.start(OWN, Prompt::new(vec![6; 3], 1, None), Vec::new());
    let answer = |pipeline: &mut Pipeline, ids: &[i32]| {
        let pass = pipeline.next_passes().remove(0);
        pipeline.handle_output(pass.hop.host, pass.number, &to_payload(ids), Vec::new())
    };
    assert_eq!(
        answer(&mut pipeline, &[7, 8]),
        Err(InvalidOutput::Forbidden)
    );
    set_route(&mut pipeline, &[2]);
    let outputs = answer(&mut pipeline, &[8, 7]).unwrap();
    assert_eq!(tokens_of(&outputs, masked), [(7, false)]);
    assert_eq!(tokens_of(&outputs, plain), [(8, true)]);
    assert!(pipeline.next_passes().is_empty());
}

#[test]
fn a_prompt_starts_from_finished_rows_of_its_own_scope_and_route() {
    let scoped = |ids: &[u32], scope: u8| {
        let mut prompt = Prompt::new(ids.to_vec(), 3, None);
        prompt.cache_scope = Some(Id([scope; 32]));
        prompt
    };
    let mut pipeline = pipeline(&[1, 2]);
    let first = pipeline.start(OWN, scoped(&[5; 20], 1), Vec::new());
    pipeline.start(OWN, Prompt::new(vec![5; 20], 3, None), Vec::new());
    let turn = [&[5; 20][..], &[20, 21, 22, 7]].concat();
    assert_eq!(pipeline.longest_prefix(OWN.owner, &scoped(&turn, 1)), None);
    run_until_idle(&mut pipeline);
    let rows = Prefix::new(first, 22);
    assert_eq!(
        pipeline.longest_prefix(OWN.owner, &scoped(&turn, 1)),
        Some(rows)
    );
    for stranger in [scoped(&turn, 2), Prompt::new(turn.clone(), 3, None)] {
        assert_eq!(pipeline.longest_prefix(OWN.owner, &stranger), None);
    }

    let copy = pipeline.retain_copy(rows).unwrap();
    pipeline.release(first);
    let found = pipeline.longest_prefix(OWN.owner, &scoped(&turn, 1));
    assert_eq!(found, Some(Prefix::new(copy, 22)));
    let second = pipeline.start(OWN, scoped(&turn, 1), Vec::new());
    pipeline.copy_rows(Prefix::new(copy, 22), second);
    assert_eq!(from_payload(&pipeline.next_passes()[0].payload), [22, 7]);

    // A new route has none of the rows, so the whole text is fed.
    set_route(&mut pipeline, &[3]);
    assert_eq!(pipeline.longest_prefix(OWN.owner, &scoped(&turn, 1)), None);
    assert_eq!(pipeline.next_passes()[0].chunks[0].rows, 0..turn.len());
}

#[test]
fn scoring_an_answer_that_was_generated_here_feeds_no_prompt_again() {
    let mut pipeline = pipeline(&[1, 2]);
    let generated = pipeline.start(OWN, Prompt::new(vec![5; 20], 3, None), Vec::new());
    run_until_idle(&mut pipeline);
    let text = |answer: [u32; 3], is_repeat| {
        let ids = [&[5; 20][..], &answer].concat();
        let lengths = circuit::Sequence::greedy(20, 3);
        Prompt::to_score(&ids, lengths, &Decoding::default(), &[], is_repeat)
    };
    let answer = [20, 21, 22];
    for (owner, text) in [
        (OTHER.owner, text(answer, true)),
        (OWN.owner, text(answer, false)),
        (OWN.owner, text([20, 7, 22], true)),
    ] {
        assert_eq!(pipeline.longest_prefix(owner, &text), None);
    }
    let rows = pipeline.longest_prefix(OWN.owner, &text(answer, true));
    assert_eq!(rows, Some(Prefix::new(generated, 19)));
    let sequence = pipeline.start(OWN, text(answer, true), Vec::new());
    pipeline.copy_rows(rows.unwrap(), sequence);
    let (outputs, rounds) = run_until_idle(&mut pipeline);
    assert_eq!(from_payload(&rounds[0][0].payload), [5, 20, 21]);
    let scored = PipelineOutput::Scored {
        sequence,
        is_last: true,
        part: exact(0..3),
    };
    assert_eq!(outputs, [scored]);
}

#[test]
fn a_free_position_is_an_ordinary_token_to_the_stages() {
    let mut pipeline = pipeline(&[1]);
    let mut prompt = Prompt::new(vec![5; 2], 3, None);
    prompt.is_masked = true;
    prompt.masks = [circuit::lists::TokenMask::free()].into();
    let sequence = pipeline.start(OWN, prompt, Vec::new());
    let (outputs, rounds) = run_until_idle(&mut pipeline);
    assert_eq!(rounds[0][0].chunks[0].kind, ChunkKind::Greedy);
    assert_eq!(tokens_of(&outputs, sequence), [(2, false)]);
}

#[test]
fn rows_serve_no_other_credential() {
    let mut pipeline = pipeline(&[1]);
    let mut text = Prompt::new(vec![5; 20], 1, None);
    text.cache_scope = Some(Id([1; 32]));
    pipeline.start(OWN, text.clone(), Vec::new());
    run_until_idle(&mut pipeline);
    text.completion = vec![20];
    for (owner, is_found) in [(OWN.owner, true), (OTHER.owner, false)] {
        assert_eq!(pipeline.longest_prefix(owner, &text).is_some(), is_found);
        assert_eq!(
            pipeline.find_retained(owner, &text).next().is_some(),
            is_found
        );
    }
}

#[test]
fn a_short_request_is_in_the_next_pass_of_every_stage_however_much_prefill_is_queued() {
    let mut pipeline = pipeline(&[1, 2]);
    let flood: Vec<u64> = (0..20)
        .map(|_| pipeline.start(OTHER, Prompt::new(vec![5; 800], 1, None), Vec::new()))
        .collect();
    // The second stage is slow, so its queue fills.
    let mut slow_pass = None;
    for _ in 0..30 {
        for pass in pipeline.next_passes() {
            match pass.hop.host {
                HostId(1) => drop(answer_pass(&mut pipeline, &pass)),
                _ => slow_pass = Some(pass),
            }
        }
    }
    let short = pipeline.start(OWN, Prompt::new(vec![6; 3], 2, None), Vec::new());
    let mut outputs = answer_pass(&mut pipeline, &slow_pass.unwrap());
    for _ in 0..4 {
        for pass in pipeline.next_passes() {
            assert!(pass.rows.of(OTHER.owner) <= MAX_PASS_ROWS / 2);
            outputs.extend(answer_pass(&mut pipeline, &pass));
        }
    }
    assert_eq!(tokens_of(&outputs, short), [(3, false), (4, true)]);
    outputs.extend(run_until_idle(&mut pipeline).0);
    for sequence in flood {
        assert_eq!(tokens_of(&outputs, sequence), [(800, true)]);
    }
}

#[test]
fn a_successor_catches_up_while_its_sequence_decodes_and_then_needs_one_pass() {
    let [mut old, mut new] = [[1, 2], [3, 4]].map(|hosts| pipeline(&hosts));
    let prompt = Prompt::new(vec![5; 400], 40, None);
    let sequence = old.start(OWN, prompt.clone(), Vec::new());
    let successor = new.start_successor(OWN, &prompt);
    let mut outputs = Vec::new();
    while !new.follow(successor, old.tokens(sequence)) {
        for pipeline in [&mut old, &mut new] {
            for pass in pipeline.next_passes() {
                outputs.extend(answer_pass(pipeline, &pass));
            }
        }
    }
    let mut tokens = tokens_of(&outputs, sequence);
    assert!(tokens.len() > 3 && tokens.len() == outputs.len());
    new.take_over(successor, old.preempt(sequence).unwrap(), Vec::new());
    let (outputs, rounds) = run_until_idle(&mut new);
    assert!(rounds.len() <= 2 * (40 - tokens.len()));
    tokens.extend(tokens_of(&outputs, successor));
    assert_eq!(tokens, Vec::from_iter((400..440).map(|id| (id, id == 439))));
}

pub(in crate::generation) fn penalised() -> Decoding {
    let penalty = DecodingOption::FrequencyPenalty;
    Decoding::default().with_option(penalty, 1.0).unwrap()
}

#[test]
fn the_head_gets_a_decoding_with_the_completion_and_its_draft() {
    let mut pipeline = pipeline(&[1]);
    let prompt = Prompt::with_decoding((30..60).collect(), 9, &penalised());
    let sequence = pipeline.start(OWN, prompt, Vec::new());
    // Otherwise a job that omits the decoding could get the last stage blamed.
    assert!(!pipeline.is_own_text(sequence));
    pipeline.set_draft_source(sequence, Source::Prompt);
    let (outputs, rounds) = run_until_idle(&mut pipeline);
    assert_eq!(outputs.len(), 9);
    let Pass {
        chunks, payload, ..
    } = &rounds[2][0];
    let input = from_payload(payload);
    let request = HeadRequest::take(&chunks[0].kind, &mut &input[chunks[0].rows.len()..]);
    let request = request.unwrap().unwrap();
    assert_eq!(chunks[0].kind.chosen_tokens(), 4);
    assert_eq!(request.completion, [30, 31, 32, 33, 34]);
    assert_eq!(request.decoding, penalised());
}

/// Returns the number of tokens whose lists each pass of the last stage requests, if it requests any.
fn listed_per_pass(rounds: &[Vec<Pass>]) -> Vec<usize> {
    let listed = |pass: &Pass| {
        let parts = pass.chunks.iter().filter_map(|it| it.kind.listed_tokens());
        parts.map(|tokens| tokens.len()).sum()
    };
    let counts = rounds.iter().flatten().map(listed);
    counts.filter(|count| *count > 0).collect()
}

#[test]
fn scoring_takes_small_parts_only_while_tokens_would_wait_for_it() {
    let lengths = circuit::Sequence::greedy(100, 400);
    let text = Prompt::given(&[5; 500], lengths, Scoring::new(None, None));
    for hosts in [&[1][..], &[1, 2, 3]] {
        let [alone, shared] = [false, true].map(|is_generating| {
            let mut pipeline = pipeline(hosts);
            for account in [OWN, OWN, OTHER] {
                pipeline.start(account, text.clone(), Vec::new());
            }
            if is_generating {
                pipeline.start(OWN, Prompt::new(vec![6], 200, None), Vec::new());
            }
            let counts = listed_per_pass(&run_until_idle(&mut pipeline).1);
            assert_eq!(counts.iter().sum::<usize>(), 1200);
            counts.into_iter().max().unwrap()
        });
        assert!(alone > 200 && shared <= 34, "{alone} {shared}");
    }
}

#[test]
fn a_masked_text_is_scored_only_as_far_as_its_masks_have_arrived() {
    let masks = vec![circuit::lists::TokenMask::from_iter([5]); 38];
    let lengths = circuit::Sequence::greedy(3, 38);
    let mut text = Prompt::to_score(&[5; 41], lengths, &Decoding::default(), &masks, false);
    text.masks.clear();
    let mut pipeline = pipeline(&[1, 2]);
    let sequence = pipeline.start(OWN, text, Vec::new());
    for count in [0, 7, 31] {
        let text = pipeline.prompt_mut(sequence).unwrap();
        text.masks.extend(masks[..count].iter().cloned());
        set_route(&mut pipeline, &[1, 10 + count as u64]);
        let listed = listed_per_pass(&run_until_idle(&mut pipeline).1);
        assert_eq!(listed.iter().sum::<usize>(), count);
    }
    assert_eq!(pipeline.running_count(), 0);
}
