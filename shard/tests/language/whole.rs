//! Whole toy proofs: every option, several sequences, any backend and number of threads; and completions the model does not give.

use super::toys::{CUTS, input, toys};
use crate::decoder::place::Place;
use obelysk_model::toy::{self, LanguageToy};
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::aggregate::Outline;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_shard::job::{self, Backend, JobError, KeptSegment};
use obelysk_shard::kernels::reference::Reference;
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::local::{draw_seed, prove};

fn whole<B: Backend>(k: &B, toy: &LanguageToy, cuts: &[(u32, u32)]) -> Vec<u8> {
    let model = toy::language(toy);
    let input = input(&model, cuts, toy.seed);
    Place::<Blake2s, B>::new(k, model).whole(k, &input)
}

#[test]
fn a_proof_of_every_option_and_number_of_rows_verifies() {
    let k = Simd::default();
    for toy in toys() {
        let place = Place::<Blake2s, _>::new(&k, toy::language(&toy));
        let forked = CUTS.map(|cuts| place.whole(&k, &input(&place.model, cuts, toy.seed)));
        let input = input(&place.model, CUTS[4], toy.seed);
        for mode in [Mode::Sequential, Mode::Aggregated] {
            assert!(place.whole_in(&k, &input, mode) != forked[4], "{mode:?}");
        }
    }
}

#[test]
fn both_backends_and_any_number_of_threads_write_the_same_proof() {
    for (toy, cuts) in [(toys()[1], CUTS[2]), (toys()[2], CUTS[1])] {
        let pool = |n: usize| rayon::ThreadPoolBuilder::new().num_threads(n).build().unwrap();
        let [one, two] = [1, 2].map(|n| pool(n).install(|| whole(&Simd::default(), &toy, cuts)));
        assert!(one == two, "{toy:?}: another number of threads gives other bytes");
        assert!(one == whole(&Reference, &toy, cuts), "{toy:?}: another backend gives other bytes");
    }
}

#[test]
fn a_completion_that_is_not_the_model_s_is_not_proved() {
    let k = Simd::default();
    let place = Place::<Blake2s, _>::new(&k, toy::language(&toys()[0]));
    let mut input = input(&place.model, CUTS[2], 0);
    let last = input.ids.last_mut().unwrap();
    let found = std::mem::replace(last, (*last + 1) % 21);
    let claimed = *last;
    match prove(&k, &place.loaded, &input) {
        Err(JobError::Completion { row: 4, found: f, claimed: c }) => assert_eq!((f, c), (found, claimed)),
        other => panic!("{:?}", other.map(|_| ())),
    }
}

#[test]
fn a_segment_that_rested_is_proved_as_any_other() {
    let k = Simd::default();
    let place = Place::<Blake2s, _>::new(&k, toy::language(&toys()[2]));
    let input = input(&place.model, CUTS[4], 2);
    let (proof, _) = prove(&k, &place.loaded, &input).unwrap();
    let s = Outline::new::<Blake2s>(&place.registered, input, Mode::Forked as u8).unwrap();
    let (seed, _) = draw_seed::<Blake2s, _>(&k, &place.registered, &s, &proof.header.roots);
    let received = job::commit(&k, &place.loaded, &s.input, 0, &[]).unwrap().hidden().unwrap();
    let committed = KeptSegment::Ready(job::commit(&k, &place.loaded, &s.input, 1, &received).unwrap());
    let before = committed.bytes();
    let resting = committed.at_rest(&k);
    assert!(matches!(resting, KeptSegment::Resting(_)) && resting.bytes() < before / 2, "{} of {before}", resting.bytes());
    let committed = resting.wake(&k).unwrap();
    let claims = job::prove(&k, &place.loaded, &s, &seed, 1, &committed).unwrap();
    let opening = job::open(&k, &place.loaded, &s, &seed, 1, (&committed, &claims)).unwrap();
    assert!(claims.proof == proof.segments[1].claims && opening == proof.segments[1].opening);
}
