//! Tests a model's thread against generation without batching or masks.

use super::*;
use obelysk_model::infer::generate_batch;
use obelysk_model::toy::{self, Int16Toy};
use obelysk_protocol::circuit::decoding::Decoding;

/// Returns the tokens of a completion, and whether its masks ended it.
async fn collect(mut events: UnboundedReceiver<Result<Event, ApiError>>) -> (Vec<u32>, bool) {
    let mut ids = Vec::new();
    loop {
        match events.recv().await.expect("an end").expect("no failure") {
            Event::Token(Token { id, end }) => {
                ids.push(id);
                if end.is_some() {
                    return (ids, false);
                }
            }
            Event::MasksEnded => return (ids, true),
            Event::Cached(_) | Event::OutOfRange | Event::Listed(_) => {}
        }
    }
}

#[tokio::test]
async fn a_blocked_mask_delays_only_its_own_completion() {
    let toy = Int16Toy::default();
    let model = toy::int16(&toy);
    let folder = tempfile::tempdir().unwrap();
    obelysk_model::store::save(&model, folder.path()).unwrap();
    let thread = ModelThread::start(LocalGeneration {
        weights: Arc::new(StoredModel::open(folder.path(), usize::MAX).unwrap()),
        max_running: 2,
        prefix_cache_bytes: 0,
    });
    let complete = |prompt: &[u32], masks| {
        let (events, receiver) = unbounded_channel();
        let request = CompletionRequest {
            prompt: prompt.to_vec(),
            decoding: Decoding::default(),
            max_tokens: 8,
            end_tokens: Vec::new(),
            cache_scope: None,
        };
        thread.complete(request, masks, events);
        collect(receiver)
    };
    let alone = |prompt: &[u32], tokens| {
        generate_batch(&model.descriptor, &model.weights, &[prompt], tokens, &[]).unwrap()[0]
            .clone()
    };
    let free = alone(&[1, 2], 2);
    let forced = (alone(&[1, 2], 3)[2] + 1) % toy.vocab;
    let (unblock, blocked) = channel();
    let next_mask = move |completion: &[u32]| match completion.len() {
        0 => blocked.recv().ok().map(|()| TokenMask::free()),
        1 => Some(TokenMask::free()),
        2 => Some(TokenMask::from_iter([forced])),
        _ => None,
    };
    let source = MaskSource::new(Box::new(next_mask), toy.vocab);
    let masked = complete(&[1, 2], Some(source));
    assert_eq!(complete(&[3], None).await, (alone(&[3], 8), false));
    unblock.send(()).unwrap();
    assert_eq!(masked.await, ([&free[..], &[forced]].concat(), true));
}
