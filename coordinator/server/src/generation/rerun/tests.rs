//! Generates with mock stages of which some lie, and checks whom a rerun blames.

use obelysk_net::identity::Id;
use obelysk_net::service::head::HeadRequest;
use obelysk_net::service::score::{ScoredTokens, Scoring, TooFar};
use obelysk_net::service::stages::{from_payload, to_payload};
use obelysk_protocol::circuit::Sequence;
use obelysk_protocol::circuit::decoding::Decoding;
use obelysk_protocol::circuit::lists::SequenceLists;

use super::*;
use crate::generation::drafts::Source;
use crate::generation::pipeline::Pipeline;
use crate::generation::pipeline::tests::{OWN, penalised, pipeline, set_route};
use crate::generation::provenance::History;

/// Nodes 1 to 4, with the one that lies. Each stage adds a number to its rows, and the head's token
/// depends on its row, its position and its decoding.
struct Nodes {
    liar: Option<u64>,
}

impl Nodes {
    fn answer(&self, pass: &RerunPass) -> RerunOutput {
        let lie = i32::from(self.liar == Some(pass.witness.0));
        let input = from_payload(&pass.payload);
        let (rows, mut suffix) = input.split_at(pass.chunk.rows.len());
        let kind = &pass.chunk.kind;
        let request = HeadRequest::take(kind, &mut suffix).unwrap();
        // A penalty depends on the whole completion before the token.
        let penalty = |position: usize| match &request {
            Some(request) if request.decoding.is_adjusted() => {
                let before = (position + 1).saturating_sub(request.prompt.len());
                request.completion[..before].iter().sum::<u32>() as i32
            }
            _ => 0,
        };
        let token = |(row, at): (&i32, usize)| (row + at as i32 + penalty(at) + lie) % 5;
        let tokens: Vec<i32> = rows
            .iter()
            .zip(pass.chunk.rows.clone())
            .map(token)
            .collect();
        let mask = request.as_ref().and_then(|request| request.masks.first());
        let mut scored = Vec::new();
        let values = match (kind.listed_tokens(), mask) {
            _ if pass.segments.end < 4 => rows.iter().map(|row| row + 7 + lie).collect(),
            (Some(listed), _) => {
                let lists = (lie == 0).then(SequenceLists::default);
                let last = TooFar::new(listed.end - 1);
                scored.push(ScoredTokens::new(listed, lists.ok_or(last)));
                Vec::new()
            }
            // Masks allow two consecutive tokens.
            (None, Some(mask)) => vec![mask.words()[0].trailing_zeros() as i32 + lie],
            (None, None) => tokens[rows.len() - kind.chosen_tokens()..].to_vec(),
        };
        let payload = to_payload(&values);
        RerunOutput { payload, scored }
    }

    /// Runs at most this many rounds of a pipeline that has one unfinished sequence.
    fn generate(&self, pipeline: &mut Pipeline, rounds: usize) {
        for _ in 0..rounds {
            for mut pass in pipeline.next_passes() {
                let host = pass.hop.host;
                let output = self.answer(&RerunPass {
                    witness: host,
                    segments: pass.hop.segments,
                    chunk: pass.chunks.remove(0),
                    payload: pass.payload,
                });
                let handled =
                    pipeline.handle_output(host, pass.number, &output.payload, output.scored);
                handled.unwrap();
            }
        }
    }

    /// Returns the nodes that reruns of the pipeline's records blame.
    async fn blamed(&self, pipeline: &Pipeline) -> Vec<u64> {
        self.blamed_with(pipeline, &[]).await
    }

    async fn blamed_with(&self, pipeline: &Pipeline, masks: &[TokenMask]) -> Vec<u64> {
        assert!(!pipeline.records.is_empty());
        let nodes = [1, 2, 3, 4].map(|id| (HostId(id.into()), Id([id; 32])));
        let mut blamed = Vec::new();
        for record in &pipeline.records {
            let liar = find_liar(self, record, masks, assign_witnesses(record, &nodes)).await;
            blamed.extend(liar.map(|stage| u64::from(record.authors[stage].node.0[0])));
        }
        blamed
    }
}

impl Witnesses for Nodes {
    async fn run(&self, pass: RerunPass) -> Option<RerunOutput> {
        Some(self.answer(&pass))
    }
}

/// Node 4 is no stage, so it lies only as a witness.
const LIARS: [Option<u64>; 5] = [None, Some(1), Some(2), Some(3), Some(4)];

#[tokio::test]
async fn only_a_lying_stage_is_blamed_for_a_drafted_resumed_penalised_or_scored_text() {
    let plain = Prompt::new(vec![3; 200], 300, None);
    let mut resumed = plain.clone();
    // No stage would choose these tokens.
    resumed.completion = vec![999; 9];
    let scored = Prompt::given(
        &[3; 400],
        Sequence::greedy(2, 398),
        Scoring::new(None, None),
    );
    let penalised = Prompt::with_decoding(vec![3; 200], 300, &penalised());
    for prompt in [plain, resumed, penalised, scored] {
        for liar in LIARS {
            let nodes = Nodes { liar };
            let mut pipeline = pipeline(&[1, 2, 3]);
            let sequence = pipeline.start(OWN, prompt.clone(), Vec::new());
            if prompt.scoring.is_none() {
                pipeline.set_draft_source(sequence, Source::Prompt);
            }
            nodes.generate(&mut pipeline, 1000);
            let stage = liar.filter(|liar| *liar < 4);
            assert_eq!(nodes.blamed(&pipeline).await, stage.as_slice());
        }
    }
}

#[tokio::test]
async fn each_route_answers_for_its_own_part_of_a_moved_text() {
    for liar in LIARS {
        let nodes = Nodes { liar };
        let mut pipeline = pipeline(&[1, 2]);
        pipeline.start(OWN, Prompt::new(vec![3; 4], 20, None), Vec::new());
        nodes.generate(&mut pipeline, 11);
        set_route(&mut pipeline, &[3, 4]);
        nodes.generate(&mut pipeline, 100);
        assert_eq!(nodes.blamed(&pipeline).await, liar.as_slice());
    }
}

#[tokio::test]
async fn a_text_from_the_prefix_cache_has_the_record_of_its_prefix() {
    for liar in [None, Some(1)] {
        let nodes = Nodes { liar };
        let mut pipeline = pipeline(&[1, 2]);
        let mut prompt = Prompt::new(vec![3; 40], 2, None);
        prompt.cache_scope = Some(Id([1; 32]));
        pipeline.start(OWN, prompt.clone(), Vec::new());
        nodes.generate(&mut pipeline, 100);
        pipeline.records.clear();
        let cached = pipeline.longest_prefix(OWN.owner, &prompt).unwrap();
        let sequence = pipeline.start(OWN, prompt, Vec::new());
        pipeline.copy_rows(cached, sequence);
        nodes.generate(&mut pipeline, 100);
        assert_eq!(nodes.blamed(&pipeline).await, liar.as_slice());
    }
}

#[tokio::test]
async fn a_job_can_get_no_stage_blamed_by_stating_other_masks_or_another_credentials_text() {
    let mask = |first: u32| TokenMask::from_iter([first, first + 1]);
    let lengths = Sequence::greedy(4, 1);
    let texts = [
        Prompt::new(vec![3; 4], 1, None),
        Prompt::with_decoding(vec![3; 4], 1, &penalised()),
        Prompt::to_score(
            &[3, 3, 3, 3, 8],
            lengths,
            &Decoding::default(),
            &[mask(8)],
            false,
        ),
    ];
    for mut text in texts {
        text.is_masked = true;
        text.masks = [mask(8)].into();
        for (liar, stated, is_blamed) in [
            (Some(2), Some(mask(8)), true),
            (None, Some(mask(8)), false),
            (None, Some(mask(7)), false),
            (None, None, false),
        ] {
            let nodes = Nodes { liar };
            let mut pipeline = pipeline(&[1, 2]);
            pipeline.start(OWN, text.clone(), Vec::new());
            nodes.generate(&mut pipeline, 2);
            let mut history = History::default();
            history.push(pipeline.records.remove(0));
            let texts = [Prompt::new(vec![3; 4], 1, None)];
            assert!(history.take(Owner::Anonymous, &texts).is_empty());
            pipeline.records = history.take(OWN.owner, &texts);
            let blamed = nodes.blamed_with(&pipeline, stated.as_slice()).await;
            assert_eq!(blamed == [2], is_blamed);
        }
    }
}
