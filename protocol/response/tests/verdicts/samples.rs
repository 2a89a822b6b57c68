//! Simulates buyers that prove a sample, with honest servers and with servers that cheat.

use obelysk_response::sample::{Chance, History, Sampler, Share, Tally, Work, common_prefix};
use obelysk_test_support::{SplitMix64, quick_or_long};

/// The tokens that a step adds to its prompt, and those of its answer.
const QUESTION_TOKENS: usize = 20;
const ANSWER_TOKENS: usize = 2;
const RUN_STEPS: u64 = 30;

fn sampler(share: &str) -> Sampler {
    Sampler::new(share.parse().unwrap())
}

fn work(new_tokens: u64, unproved_tokens: u64) -> Work {
    Work {
        new_tokens,
        unproved_tokens,
        common_tokens: 0,
    }
}

#[test]
fn a_share_is_a_percentage_with_its_sign() {
    for text in ["1%", "0.0001%", "12.5%", "100%"] {
        assert_eq!(text.parse::<Share>().unwrap().to_string(), text);
    }
    for text in ["1", "0.01", "0%", "-1%", "101%", "NaN%", "inf%", "%", ""] {
        assert!(text.parse::<Share>().is_err(), "{text}");
    }
}

#[test]
fn common_prefixes_are_found_at_every_position() {
    let text: Vec<u32> = (0..200).collect();
    for position in 0..text.len() {
        let mut changed = text.clone();
        changed[position] = 999;
        assert_eq!(common_prefix(&text, &changed), position);
        assert_eq!(common_prefix(&text, &text[..position]), position);
    }
    assert_eq!(common_prefix(&text, &text), text.len());
}

#[test]
fn a_history_finds_the_work_of_interleaved_runs() {
    let mut random = SplitMix64::new(1);
    let mut history = History::default();
    let system_prompt = vec![0; 70];
    history.add(&[&system_prompt[..], &[1]].concat(), 1);
    history.add_demand(&[&system_prompt[..], &[1]].concat(), 1);
    // Each run has its text, and the length of it that is proved.
    let mut runs = vec![(system_prompt.clone(), system_prompt.len()); 8];
    for token in 2..400 {
        let (text, proved) = &mut runs[random.next_u64() as usize % 8];
        text.extend([token; QUESTION_TOKENS]);
        let length = text.len() + ANSWER_TOKENS;
        let new = QUESTION_TOKENS + ANSWER_TOKENS;
        let expected = work(new as u64, (length - *proved) as u64);
        assert_eq!(history.add(text, ANSWER_TOKENS), expected);
        if random.next_u64().is_multiple_of(10) {
            history.add_demand(text, ANSWER_TOKENS);
            *proved = length;
        }
        text.extend([token; ANSWER_TOKENS]);
    }
}

#[test]
fn the_steps_of_a_run_are_one_conversation_although_their_prompts_end_differently() {
    let mut history = History::default();
    let mut text = Vec::new();
    for token in 1..30 {
        text.extend([token; QUESTION_TOKENS]);
        let prompt = [&text[..], &[0; 4]].concat();
        assert_eq!(history.add(&prompt, ANSWER_TOKENS).common_tokens, 0);
    }
}

/// Returns the proved tokens over all tokens, for runs whose lengths repeat `lengths`.
fn proved_part(share: &str, lengths: &[u64], turns: u64) -> f64 {
    let mut random = SplitMix64::new(turns);
    let mut sampler = sampler(share);
    let (mut all, mut proved, mut turn) = (0, 0, 0);
    for &steps in lengths.iter().cycle() {
        let mut unproved = 0;
        for _ in 0..steps {
            let new = 10 + random.next_u64() % 500;
            all += new;
            unproved += new;
            let chance = sampler.next_chance(work(new, unproved));
            if chance.draws(random.next_u64() as u32) {
                proved += std::mem::take(&mut unproved);
            }
        }
        turn += steps;
        if turn >= turns {
            break;
        }
    }
    proved as f64 / all as f64
}

#[test]
fn the_proved_tokens_follow_the_share() {
    let turns = quick_or_long(600_000, 10_000_000);
    for lengths in [&[1][..], &[RUN_STEPS], &[1, 1, 5, 60, 1, 12]] {
        for (share, expected) in [("1%", 0.01), ("10%", 0.1)] {
            let part = proved_part(share, lengths, turns);
            println!("runs of {lengths:?} steps at {share}: {part:.4}");
            assert!((0.75..1.25).contains(&(part / expected)));
        }
        assert_eq!(proved_part("100%", lengths, 1000), 1.0);
    }
}

/// A buyer of an honest server, with real prompts.
struct Buyer {
    random: SplitMix64,
    sampler: Sampler,
    history: History,
    tally: Tally,
    new_tokens: u64,
    proved_tokens: u64,
}

impl Buyer {
    fn new(share: &str) -> Self {
        let mut buyer = Self {
            random: SplitMix64::new(2),
            sampler: sampler(share),
            history: History::default(),
            tally: Tally::default(),
            new_tokens: 0,
            proved_tokens: 0,
        };
        // An agent's first request often lacks its system prompt.
        buyer.run(&[], 1);
        buyer
    }

    fn run(&mut self, system_prompt: &[u32], steps: u64) {
        let mut text = system_prompt.to_vec();
        for _ in 0..steps {
            text.extend([self.random.next_u64() as u32; QUESTION_TOKENS]);
            let work = self.history.add(&text, ANSWER_TOKENS);
            let chance = self.sampler.next_chance(work);
            let is_drawn = chance.draws(self.random.next_u64() as u32);
            self.tally.add(chance, is_drawn);
            self.new_tokens += work.new_tokens;
            if is_drawn {
                self.history.add_demand(&text, ANSWER_TOKENS);
                self.tally.proved += 1;
                self.proved_tokens += work.unproved_tokens;
            }
            text.extend([0; ANSWER_TOKENS]);
        }
    }
}

#[test]
fn a_system_prompt_is_proved_once_and_then_costs_no_chance() {
    let mut buyer = Buyer::new("1%");
    (0..1500).for_each(|_| buyer.run(&[1; 500], 1));
    // Its few turns before that proof weigh on the chances for a while.
    let detectable = buyer.tally.detectable().unwrap();
    assert!((497..800).contains(&detectable), "{detectable}");
}

#[test]
fn many_common_prefixes_at_most_double_the_cost() {
    let mut buyer = Buyer::new("10%");
    for document in 0..200 {
        (0..5).for_each(|_| buyer.run(&[document; 100], 1));
    }
    let part = buyer.proved_tokens as f64 / buyer.new_tokens as f64;
    assert!((0.1..0.25).contains(&part), "{part}");
}

#[test]
fn the_table_of_the_specification_is_right() {
    for (steps, turns, expected) in [(1, 10_000, 497..498), (RUN_STEPS, 155_000, 7600..7900)] {
        let mut sampler = sampler("1%");
        let mut tally = Tally::default();
        for turn in 0..turns {
            tally.add(
                sampler.next_chance(work(100, 100 * (turn % steps + 1))),
                false,
            );
        }
        let detectable = tally.detectable().unwrap();
        assert!(expected.contains(&detectable), "{detectable}");
    }
}

#[test]
fn the_first_turn_is_certain_and_no_length_gives_a_chance_of_zero() {
    let mut sampler = sampler("0.0001%");
    assert_eq!(sampler.next_chance(work(0, 0)), Chance::CERTAIN);
    assert!(Chance::CERTAIN.draws(u32::MAX));
    for extreme in [work(0, u64::MAX), work(u64::MAX, 0)] {
        for _ in 0..2000 {
            let chance = sampler.next_chance(extreme);
            assert!(chance.draws(0) && chance.probability() <= 1e-6);
        }
    }
}

/// Returns the chance that all but the first of some single questions get.
fn steady_chance(share: &str) -> Chance {
    let mut sampler = sampler(share);
    sampler.next_chance(work(1, 1));
    sampler.next_chance(work(1, 1))
}

#[test]
fn the_statement_assumes_the_smallest_chances_and_counts_open_demands() {
    let mut tally = Tally::default();
    (0..38).for_each(|_| tally.add(steady_chance("12.5%"), false));
    assert_eq!(tally.detectable(), None);
    assert!(tally.to_string().ends_with("too small to say more"));
    (0..962).for_each(|_| tally.add(steady_chance("50%"), false));
    // 38 / 8 + 1 / 2 is the first sum above 4.85.
    let expected = "0 of 1000 answers are proved; a server that faked 39 of these answers (3.9%) \
                    would have been caught, or would owe a proof, with probability 99%";
    assert_eq!(tally.to_string(), expected);
    tally.add(Chance::CERTAIN, true);
    // 38 / 8 + 7 / 2 is the first above 4.85 + 3.16.
    assert_eq!(tally.detectable(), Some(45));
    assert!(tally.to_string().contains("or would owe more"));
    tally.proved += 1;
    assert_eq!(tally.detectable(), Some(39));
}

/// The ways in which a server picks about one answer in twenty to fake.
#[derive(Clone, Copy, Debug)]
enum Strategy {
    AtRandom,
    WholeRuns,
    LastSteps,
    /// It fakes the rest of some runs, once it has seen no demand for their first halves.
    UndemandedRuns,
    /// It fakes the answers after each demand, in case the buyer has spent its budget.
    AfterDemands,
    /// It fakes in bursts, and claims that those answers are short, which lowers their chances.
    LoweredChances,
    /// It computes each turn's chance, and fakes only while that does not rise.
    FallingChances,
    /// It fakes at random, and never sends the proof of a false answer.
    Withholding,
}

/// The server's knowledge when it answers.
struct View {
    turn: u64,
    steps: u64,
    is_run_demanded: bool,
    last_demand: u64,
    fakes: u64,
    is_chance_falling: bool,
}

impl Strategy {
    fn fakes(self, view: &View, random: &mut SplitMix64) -> bool {
        let (run, step) = (view.turn / view.steps, view.turn % view.steps);
        let is_behind = 20 * view.fakes < view.turn;
        match self {
            Self::AtRandom | Self::Withholding => random.next_u64().is_multiple_of(20),
            Self::WholeRuns => run % 20 == 19,
            Self::LastSteps => step + 2 >= view.steps && is_behind,
            Self::UndemandedRuns => {
                run % 10 == 9 && 2 * step + 1 >= view.steps && !view.is_run_demanded
            }
            Self::AfterDemands => is_behind && view.turn - view.last_demand < 2000,
            Self::FallingChances => is_behind && view.is_chance_falling,
            Self::LoweredChances => view.turn % 4000 >= 3800,
        }
    }
}

/// Returns whether the buyer ever states a bound that the false answers have reached. Otherwise the
/// server is caught first, or owes several proofs.
fn is_buyer_misled(share: &str, steps: u64, strategy: Strategy, seed: u64) -> bool {
    let mut random = SplitMix64::new(seed);
    let mut sampler = sampler(share);
    let mut tally = Tally::default();
    let mut view = View {
        turn: 0,
        steps,
        is_run_demanded: false,
        last_demand: 0,
        fakes: 0,
        is_chance_falling: false,
    };
    let mut unproved = 0;
    let mut last_chance = Chance::CERTAIN;
    while tally.open() < 3 {
        if view.turn.is_multiple_of(steps) {
            unproved = 0;
            view.is_run_demanded = false;
        }
        let honest = work(100, unproved + 100);
        view.is_chance_falling = sampler.clone().next_chance(honest) <= last_chance;
        let is_fake = view.turn > 0 && strategy.fakes(&view, &mut random);
        let is_short = is_fake && matches!(strategy, Strategy::LoweredChances);
        let new = if is_short { 1 } else { 100 };
        let chance = sampler.next_chance(work(new, honest.unproved_tokens));
        last_chance = chance;
        unproved += 100;
        let is_drawn = chance.draws(random.next_u64() as u32);
        tally.add(chance, is_drawn);
        view.fakes += u64::from(is_fake);
        if is_drawn && !is_fake {
            tally.proved += 1;
            unproved = 0;
            view.is_run_demanded = true;
            view.last_demand = view.turn;
        } else if is_drawn && !matches!(strategy, Strategy::Withholding) {
            return false;
        }
        if is_fake && tally.detectable().is_some_and(|bound| view.fakes >= bound) {
            return true;
        }
        view.turn += 1;
        // A server that waits for a demand in vain goes on as if it had seen one.
        if view.turn - view.last_demand > 4000 {
            view.last_demand = view.turn;
        }
    }
    false
}

#[test]
fn no_strategy_escapes_more_often_than_the_statement_allows() {
    let (share, trials) = quick_or_long(("20%", 100), ("1%", 1000));
    // Three standard deviations above one percent of the trials.
    let limit = trials as f64 * 0.01 + 3.0 * (trials as f64 * 0.01).sqrt();
    let strategies = [
        Strategy::AtRandom,
        Strategy::WholeRuns,
        Strategy::LastSteps,
        Strategy::UndemandedRuns,
        Strategy::AfterDemands,
        Strategy::LoweredChances,
        Strategy::FallingChances,
        Strategy::Withholding,
    ];
    let mut seeds = SplitMix64::new(0);
    let mut all_misled = 0;
    for steps in [1, RUN_STEPS] {
        for strategy in strategies {
            let is_misled = |_: &u64| is_buyer_misled(share, steps, strategy, seeds.next_u64());
            let misled = (0..trials).filter(is_misled).count();
            println!("{strategy:?}, {steps} steps: {misled} of {trials} buyers are misled");
            assert!(misled as f64 <= limit);
            all_misled += misled as u64;
        }
    }
    // The bound is nearly tight, so a simulation in which no server escapes has a fault.
    assert!((1..=2 * strategies.len() as u64 * trials / 100).contains(&all_misled));
}
