//! Runs the Starknet commands: `obelysk chain`, `obelysk submit` and the commands of the shielded
//! pool.

use super::chain_command::{ChainSubcommand, KeyQuery, SubmitInvocation, WaitArgs};
use super::policy::{PolicyArgs, Terms};
use super::{ask, compressed, key_list, template};
use crate::cli::cluster::local_cluster::runtime;
use crate::cli::common::exit::{Code, Failure};
use crate::cli::common::home::{Home, read_bounded};
use crate::cli::common::output::{Out, escape, heartbeat};
use crate::cli::proving::verify::{self, MAX_PROOF_BYTES};
use obelysk_pool::PoolError;
use obelysk_pool::command::{Confirm, Invocation};
use obelysk_runtime::compression::refuse_continued;
use obelysk_starknet::ChainError;
use obelysk_starknet::command::{self, ChainCommand, KeyArgs, Report};
use obelysk_starknet::submit::ChainModel;
use obelysk_starknet::submit::compressed::is_compressible;
use obelysk_starknet::terminal::Terminal;
use obelysk_starknet::variables::{self, VariablesGuard};
use std::io::{ErrorKind, IsTerminal as _, Write as _};
use std::path::Path;
use std::time::Duration;

/// Callbacks through which the Starknet commands show notes and prompt for passwords.
pub(super) const TERMINAL: Terminal = Terminal {
    note: |text| Out::silent().note(text),
    secret: prompt_secret,
};

/// Runs a subcommand of `chain`.
pub(crate) fn run(out: &Out, home: &Home, command: &ChainSubcommand) -> Result<(), Failure> {
    let report = match command {
        ChainSubcommand::Starknet(command) => return run_with_inputs(out, home, command),
        ChainSubcommand::Wait(args) => return wait(out, home, args),
        ChainSubcommand::Key(query) => key(out, home, query)?,
        ChainSubcommand::Template(args) => template::report(out, home, args)?,
        ChainSubcommand::Ask(args) => {
            let _secrets = load_secrets(args.pay.node.secrets.as_deref())?;
            ask::run(out, home, args)?
        }
        ChainSubcommand::RegisterList(args) => {
            let _secrets = load_secrets(args.pay.node.secrets.as_deref())?;
            key_list::register(out, home, args)?
        }
    };
    print_result(out, Ok(report))
}

/// Reports the key of a proof, or of the given lengths. Without either, it is the model key.
fn key(out: &Out, home: &Home, query: &KeyQuery) -> Result<Report, Failure> {
    let policy = &query.policy;
    if let Some(proof) = query.proof.clone() {
        let model = query.model.clone();
        let (names, terms) = names_of_proof(out, home, &KeyArgs { proof, model }, policy)?;
        return Ok(terms.qualify(out, command::key_report(&names)));
    }
    let folder = home.open_or_known(out, &query.model)?;
    let Some(prompt) = query.prompt_tokens else {
        return super::model_key::report(out, home, &folder, &query.list, policy);
    };
    let completion = query.completion_tokens;
    let terms = policy.admit_lengths(out, home, &folder, prompt, completion)?;
    let sampling = policy.sampling();
    let report = if is_compressible(&folder.registered) {
        compressed::key_of_lengths(out, home, &folder, prompt, completion, sampling)?
    } else if sampling.is_some() {
        return Err(Failure::input(
            "a sampled answer reaches the chain only compressed: register the model with the defaults",
        ));
    } else {
        command::key_of_lengths(&folder.registered, prompt, completion)
            .map_err(|error| chain_failure(out, error))?
    };
    Ok(terms.qualify(out, report))
}

/// Returns the key and the claim of a proof that the policy admits.
fn names_of_proof(
    out: &Out,
    home: &Home,
    about: &KeyArgs,
    policy: &PolicyArgs,
) -> Result<(ChainModel, Terms), Failure> {
    let (model, proof) = load_model_and_proof(out, home, about)?;
    let admit = || policy.admit_proof(out, home, &model, &proof);
    if is_compressible(&model.registered) {
        let statement = compressed::read_statement(out, &model, &proof)?;
        let terms = admit()?;
        return Ok((
            compressed::key_and_claim(out, home, &model, &statement)?,
            terms,
        ));
    }
    let names = ChainModel::new(&model.registered, &proof);
    Ok((names.map_err(|error| chain_failure(out, error))?, admit()?))
}

fn wait(
    out: &Out,
    home: &Home,
    WaitArgs {
        verdict,
        timeout,
        policy,
    }: &WaitArgs,
) -> Result<(), Failure> {
    let _secrets = load_secrets(verdict.node.secrets.as_deref())?;
    let (names, terms) = names_of_proof(out, home, &verdict.about, policy)?;
    let waiting = TERMINAL.scope(verdict.wait(&names, Duration::from_secs(*timeout)));
    let report = runtime()?.block_on(waiting).transpose().ok_or_else(|| Failure {
        code: Code::InProgress,
        error: anyhow::anyhow!("the proof is not verified yet: wait longer, or ask the coordinator's operator for `obelysk cluster job show`"),
    })?;
    print_result(out, report.map(|report| terms.qualify(out, report)))
}

/// Loads the model and the proof that a command names, if any, and runs it.
fn run_with_inputs(out: &Out, home: &Home, chain: &ChainCommand) -> Result<(), Failure> {
    let _secrets = load_secrets(chain.secrets())?;
    let loaded = match chain.model_without_proof() {
        Some(model) => Some((home.open_or_known(out, model)?, Vec::new())),
        None => chain
            .proof_args()
            .map(|proof_args| load_model_and_proof(out, home, proof_args))
            .transpose()?,
    };
    let is_compressed =
        (loaded.as_ref()).is_some_and(|(model, _)| is_compressible(&model.registered));
    if is_compressed && matches!(chain, ChainCommand::RegisterModel(_)) {
        return Err(Failure::input(
            "the verifier of compressed proofs serves every model without a registration: run `obelysk submit`, or `obelysk chain register-list` for the Answers contract",
        ));
    }
    let model_and_proof = loaded
        .as_ref()
        .map(|(model, proof)| (&model.registered, proof.as_slice()));
    print_result(
        out,
        runtime()?.block_on(TERMINAL.attach(command::run(chain, model_and_proof, home.root()))),
    )
}

/// Runs `submit`.
pub(crate) fn submit(
    out: &Out,
    home: &Home,
    SubmitInvocation { args, calldata }: &SubmitInvocation,
) -> Result<(), Failure> {
    let _secrets = load_secrets(args.pay.node.secrets.as_deref())?;
    let (model, proof) = load_model_and_proof(out, home, &args.about)?;
    // The warnings about the model apply to on-chain verification too, so print them before any fee
    // is paid.
    let warnings = verify::model_warnings(home, &model);
    verify::print_warnings(out, &warnings);
    let mut report = if let Some(path) = calldata {
        Ok(compressed::write_calldata(
            out, home, args, &model, &proof, path,
        )?)
    } else if is_compressible(&model.registered) {
        Ok(compressed::submit(out, home, args, &model, &proof)?)
    } else {
        let sending = command::submit(args, (&model.registered, &proof), home.root());
        runtime()?.block_on(TERMINAL.attach(sending))
    };
    if let Some(keys) = report
        .as_mut()
        .ok()
        .and_then(|report| report.json.as_object_mut())
    {
        keys.insert("warnings".to_owned(), warnings.into());
    }
    print_result(out, report)
}

/// Runs a command of the shielded pool.
pub(crate) fn run_pool_command(
    out: &Out,
    home: &Home,
    invocation: &Invocation,
) -> Result<(), Failure> {
    let _secrets = load_secrets(invocation.command().secrets())?;
    let on_start = |report: &Report| drop(print_report(out, report));
    let confirm = interactive_terminal().map(|_| confirm as Confirm);
    let work =
        obelysk_pool::command::execute(invocation, home.root(), TERMINAL, confirm, &on_start);
    let outcome = runtime()?.block_on(work).map_err(pool_failure)?;
    match print_report(out, outcome.report()) {
        Ok(()) => outcome.acknowledge().map(drop).map_err(pool_failure),
        Err(error) if outcome.is_payment() => Err(Failure::input(format!(
            "the payment is made, but its result cannot be written ({error}): repeat the command \
             to see it; you will not pay twice"
        ))),
        // The reader closed the pipe deliberately.
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        Err(error) => Err(Failure::input(format!(
            "the command has succeeded, but its result cannot be written: {error}"
        ))),
    }
}

/// Prints a report in a single write. Unlike [`Out`], it returns write errors.
fn print_report(out: &Out, report: &Report) -> std::io::Result<()> {
    let text = if out.json {
        format!("{}\n", escape::json(&report.json.to_string()))
    } else {
        format!("{}\n", escape::lines(&report.text))
    };
    let mut stdout = std::io::stdout().lock();
    stdout.write_all(text.as_bytes())?;
    stdout.flush()
}

fn pool_failure(error: PoolError) -> Failure {
    let code = match &error {
        error if error.is_internal() => Code::Internal,
        error if error.is_network() => Code::Cluster,
        _ => Code::Input,
    };
    Failure {
        code,
        error: error.into(),
    }
}

/// Loads an encrypted secrets file, if one was given, as a fallback for the environment variables
/// that the command reads.
fn load_secrets(secrets: Option<&Path>) -> Result<Option<VariablesGuard>, Failure> {
    secrets
        .map(|file| crate::cli::tools::secrets::load_values(file).map(variables::provide))
        .transpose()
}

/// Returns the terminal if both stderr and stdin are attached to one.
fn interactive_terminal() -> Option<console::Term> {
    Some(console::Term::stderr())
        .filter(|terminal| terminal.is_term() && std::io::stdin().is_terminal())
}

/// Prompts for confirmation. Anything other than `y` or `yes` means no, including a closed
/// terminal.
fn confirm(question: &str) -> bool {
    let question = escape::lines(question);
    let _pause = heartbeat::pause();
    let mut answer = String::new();
    let read_result = write!(std::io::stderr(), "{question} [y/N] ")
        .and_then(|()| std::io::stdin().read_line(&mut answer));
    read_result.is_ok() && ["y", "yes"].contains(&answer.trim().to_ascii_lowercase().as_str())
}

fn prompt_secret(question: &str) -> Option<String> {
    let terminal = interactive_terminal()?;
    let _pause = heartbeat::pause();
    terminal
        .write_str(question)
        .and_then(|()| terminal.read_secure_line())
        .ok()
}

fn load_model_and_proof(
    out: &Out,
    home: &Home,
    args: &KeyArgs,
) -> Result<(obelysk_runtime::models::model_folder::ModelFolder, Vec<u8>), Failure> {
    let model = home.open_or_known(out, &args.model)?;
    let proof = read_bounded(&args.proof, MAX_PROOF_BYTES)?;
    refuse_continued(&proof)?;
    Ok((verify::model_of_proof(&model, &proof), proof))
}

/// Gives an error its exit code.
pub(super) fn chain_failure(out: &Out, error: ChainError) -> Failure {
    let failure = Failure {
        code: exit_code(&error),
        error: error.into(),
    };
    if failure.code == Code::Rejected {
        // A command that returns a rejection must print it itself.
        crate::cli::print_failure(out, &failure);
    }
    failure
}

fn print_result(out: &Out, report: Result<Report, ChainError>) -> Result<(), Failure> {
    let report = report.map_err(|error| chain_failure(out, error))?;
    out.json(&report.json);
    out.line(&report.text);
    Ok(())
}

fn exit_code(error: &ChainError) -> Code {
    match error {
        ChainError::NotAccepted(_) => Code::Rejected,
        error if error.is_network() => Code::Cluster,
        _ => Code::Input,
    }
}
