//! Makes the requests of `bench machine`: first one at a time, then an agent's, and then those of
//! several users, who ask again while their last answer is proved. The client verifies every proof.

use super::MachineArgs;
use super::agent::StepTimes;
use crate::cli::common::exit::{Code, ExitCodeExt as _, Failure};
use crate::cli::common::home::Home;
use crate::cli::common::progress::Muted;
use obelysk_model::validate::internal::Step;
use obelysk_sdk::{
    Cluster, Decoding, DecodingOption, DraftSource, Inference, Model, Prompt, ProveOptions,
    Request, Sampling,
};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::mpsc::Sender;
use std::thread::ScopedJoinHandle;
use std::time::{Duration, Instant};

/// The fewest answers of one user with which generating and proving overlap.
const MIN_ANSWERS: usize = 2;
/// The agent samples as most do: at temperature 0.7, and with top-p.
const AGENT_SAMPLING: Sampling = Sampling {
    temperature: 700,
    seed: 1,
};
const AGENT_TOP_P: f64 = 0.9;
/// The pause between two requests while the nodes are starting.
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// The time in which the nodes must have joined. They test their GPUs and NCCL first.
const JOIN_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// The address and files with which a client uses the cluster.
pub(crate) struct ClientSettings {
    pub home: PathBuf,
    pub address: String,
    pub credential: PathBuf,
    /// A folder with the model's registration, and no weights.
    pub registration: PathBuf,
}

/// A result of a trial.
pub(crate) enum Event {
    /// The time from the start of the nodes to a first token.
    Loaded(Duration),
    /// A proof that includes loading the prover's weights.
    FirstProof(Duration),
    Prefill(Duration),
    Token(Duration),
    Proof(Duration),
    /// One of the agent's steps, with its index.
    Step(usize, StepTimes),
    /// The mean time of a token while all users ask, and proofs run.
    TokenUnderLoad(Duration),
    TokensPerSecond(f64),
    Verified,
}

/// The requests of one run.
pub(crate) struct Trial {
    client: ClientSettings,
    vocab: u32,
    prompt_tokens: u32,
    max_tokens: u32,
    steps: Vec<Step>,
    users: u32,
    load_time: Duration,
    started: Instant,
    prompts: AtomicU32,
    has_failed: AtomicBool,
}

/// One client's connection.
struct Session<'a> {
    trial: &'a Trial,
    cluster: Cluster,
    model: Model,
    events: &'a Sender<Event>,
}

impl Trial {
    pub(crate) fn new(
        args: &MachineArgs,
        client: ClientSettings,
        vocab: u32,
        started: Instant,
    ) -> Self {
        Self {
            client,
            vocab,
            prompt_tokens: args.prompt_tokens,
            max_tokens: args.max_tokens,
            steps: args.agent.steps(),
            users: args.users,
            load_time: Duration::from_secs(args.seconds),
            started,
            prompts: AtomicU32::new(0),
            has_failed: AtomicBool::new(false),
        }
    }

    /// Makes all requests, and sends each result when it is known.
    pub(crate) fn run(&self, events: &Sender<Event>) -> Result<(), Failure> {
        let session = self.connect(events)?;
        session.wait_for_weights()?;
        session.send(Event::Loaded(self.started.elapsed()));
        // The first answer also captures the graphs of its passes.
        let (first, _) = session.generate(self.max_tokens)?;
        session.send(Event::FirstProof(session.prove(&first)?));
        let (_, prefill) = session.generate(1)?;
        session.send(Event::Prefill(prefill));
        let token = |answer: Duration| answer.saturating_sub(prefill) / (self.max_tokens - 1);
        let (second, time) = session.generate(self.max_tokens)?;
        session.send(Event::Token(token(time)));
        session.send(Event::Proof(session.prove(&second)?));
        session.run_agent()?;

        let started = Instant::now();
        let times = std::thread::scope(|scope| {
            let user = || {
                let times = self.connect(events).and_then(|it| it.keep_asking(started));
                times.inspect_err(|_| self.has_failed.store(true, Ordering::Relaxed))
            };
            let users: Vec<_> = (0..self.users).map(|_| scope.spawn(user)).collect();
            users.into_iter().map(join).collect::<Result<Vec<_>, _>>()
        });
        let times = times?.concat();
        let answers = times.len() as u32;
        let mean = times.into_iter().sum::<Duration>() / answers;
        session.send(Event::TokenUnderLoad(token(mean)));
        let tokens = f64::from(answers) * f64::from(self.prompt_tokens + self.max_tokens);
        session.send(Event::TokensPerSecond(
            tokens / started.elapsed().as_secs_f64(),
        ));
        Ok(())
    }

    fn connect<'a>(&'a self, events: &'a Sender<Event>) -> Result<Session<'a>, Failure> {
        let client = &self.client;
        let sdk = Home::find(Some(client.home.clone()))?.sdk_with_host(Muted::new());
        let cluster = sdk.cluster(&client.address, Some(&client.credential))?;
        Ok(Session {
            trial: self,
            model: cluster.open(&client.registration.to_string_lossy())?,
            // Seeded weights repeat themselves, so drafts would make their tokens far too quick.
            cluster: cluster.draft(DraftSource::None),
            events,
        })
    }

    /// Returns a prompt that starts like no earlier one, so that the prefix cache does not help.
    fn next_prompt(&self, tokens: u32) -> Vec<u32> {
        let number = self.prompts.fetch_add(1, Ordering::Relaxed);
        let step = 31 + number / self.vocab;
        (0..tokens)
            .map(|i| (number + step * i) % self.vocab)
            .collect()
    }
}

impl Session<'_> {
    fn send(&self, event: Event) {
        // The receiver is gone only after it has reported a failure.
        let _ = self.events.send(event);
    }

    fn request(
        &self,
        prompt: Vec<u32>,
        max_tokens: u32,
        decoding: Decoding,
    ) -> Result<Inference, Failure> {
        let request = Request::new(Prompt::Ids(prompt))
            .max_tokens(max_tokens as usize)
            .decoding(decoding)
            .ignore_eos(true)
            .allow_wraparound(true);
        Ok(self.cluster.generate(&self.model, &request)?)
    }

    /// Asks for one token until the nodes have joined, and give it.
    fn wait_for_weights(&self) -> Result<(), Failure> {
        while let Err(failure) = self.request(self.trial.next_prompt(1), 1, Decoding::default()) {
            if self.trial.started.elapsed() > JOIN_TIMEOUT {
                return Err(failure);
            }
            std::thread::sleep(RETRY_PAUSE);
        }
        Ok(())
    }

    fn generate(&self, max_tokens: u32) -> Result<(Inference, Duration), Failure> {
        let started = Instant::now();
        let inference = self.request(
            self.trial.next_prompt(self.trial.prompt_tokens),
            max_tokens,
            Decoding::default(),
        )?;
        Ok((inference, started.elapsed()))
    }

    fn prove(&self, inference: &Inference) -> Result<Duration, Failure> {
        let proof = (self.cluster).prove(&self.model, inference, &ProveOptions::default())?;
        self.send(Event::Verified);
        Ok(proof.proving_time())
    }

    /// Takes the agent's steps, each of which continues the text and the proof of the one before.
    fn run_agent(&self) -> Result<(), Failure> {
        let decoding = Decoding::new(Some(AGENT_SAMPLING));
        let decoding =
            (decoding.with_option(DecodingOption::TopP, AGENT_TOP_P)).code(Code::Internal)?;
        let mut text = Vec::new();
        let mut options = ProveOptions::default().continuable(true);
        for (index, step) in self.trial.steps.iter().enumerate() {
            let started = Instant::now();
            text.extend(
                self.trial
                    .next_prompt(step.sequence.prompt - text.len() as u32),
            );
            let inference = self.request(text, step.sequence.completion, decoding.clone())?;
            let generation_seconds = started.elapsed().as_secs_f64();
            let proof = self.cluster.prove(&self.model, &inference, &options)?;
            text = inference.ids().to_vec();
            let times = StepTimes {
                new_tokens: text.len() - proof.inherited_tokens(),
                inherited_tokens: proof.inherited_tokens(),
                generation_seconds,
                proof_seconds: proof.proving_time().as_secs_f64(),
                seconds: started.elapsed().as_secs_f64(),
            };
            self.send(Event::Verified);
            self.send(Event::Step(index, times));
            if let Some(checkpoint) = proof.checkpoint() {
                options = options.parent(checkpoint);
            }
        }
        Ok(())
    }

    /// Asks until the time is over, and returns how long each answer took to generate.
    fn keep_asking(&self, started: Instant) -> Result<Vec<Duration>, Failure> {
        let trial = self.trial;
        std::thread::scope(|scope| {
            let mut times = Vec::new();
            let mut last_proof = None;
            while (times.len() < MIN_ANSWERS || started.elapsed() < trial.load_time)
                && !trial.has_failed.load(Ordering::Relaxed)
            {
                let (inference, time) = self.generate(trial.max_tokens)?;
                times.push(time);
                last_proof.take().map(join).transpose()?;
                last_proof = Some(scope.spawn(move || self.prove(&inference)));
            }
            last_proof.map(join).transpose().map(|_| times)
        })
    }
}

fn join<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    (thread.join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
