//! Implements `chain ask`, which reads a contract's question, proves the model's answer, and brings it to the contract.

use super::chain::{TERMINAL, chain_failure};
use super::compressed;
use super::key_list::{KeyListArgs, require_model};
use crate::cli::args::DeviceArgs;
use crate::cli::cluster::local_cluster::{Runtime, runtime};
use crate::cli::common::device;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::{Home, write_private};
use crate::cli::common::output::Out;
use crate::cli::proving::compress::{report_rejection, where_proved};
use crate::cli::proving::prove::DEVICE_ON_CLUSTER;
use crate::cli::proving::verify;
use clap::Args;
use obelysk_gates::compressed::{KeyList, Statement, WrappedProof};
use obelysk_runtime::compression;
use obelysk_sdk::{Constraint, Error, Job, Model, Prompt, ProveOptions, Prover, Request};
use obelysk_starknet::command::answers::{self, Question};
use obelysk_starknet::command::{self, FeeArgs, KeyArgs, PayArgs, Report, SubmitArgs, felt};
use obelysk_starknet::fee::{parse_strk, strk, strk_rounded_up};
use obelysk_starknet::sender::Sender;
use obelysk_starknet::submit::ChainModel;
use obelysk_starknet::submit::compressed::estimate_gas;
use obelysk_starknet::{ChainError, Felt};
use serde_json::{Value, json};
use std::path::PathBuf;

/// Arguments of `chain ask`.
#[derive(Args, Debug)]
pub(crate) struct AskArgs {
    /// Address of a contract with the functions `question` and `answer`.
    #[arg(value_name = "CONTRACT", value_parser = felt)]
    contract: Felt,
    /// The id of the question in that contract.
    #[arg(value_name = "ID", value_parser = felt)]
    id: Felt,
    /// The model that the contract asks, as for `prove`.
    #[arg(long)]
    model: String,
    #[command(flatten)]
    list: KeyListArgs,
    /// Prove, compress and wrap on the cluster with this address, instead of on this machine.
    #[arg(long, value_name = "ADDRESS")]
    coordinator: Option<String>,
    /// Credential file for that cluster [default: `client.toml` or `coordinator/admin.toml` in the home folder].
    #[arg(long, value_name = "FILE", requires = "coordinator")]
    client: Option<PathBuf>,
    #[command(flatten)]
    device: DeviceArgs,
    #[command(flatten)]
    pub pay: PayArgs,
}

/// One run of the command.
struct Asking<'a> {
    out: &'a Out,
    home: &'a Home,
    args: &'a AskArgs,
    runtime: Runtime,
    sender: Sender,
    /// The fees so far in fri, as the node has reported them.
    paid: u128,
}

/// Runs `chain ask`. Each step is skipped if it is done, so repeating the command resumes it.
pub(crate) fn run(out: &Out, home: &Home, args: &AskArgs) -> Result<Report, Failure> {
    let runtime = runtime()?;
    let sender = runtime.block_on(TERMINAL.scope(args.pay.sender(home.root())));
    let asking = Asking {
        out,
        home,
        args,
        runtime,
        sender: sender.map_err(|error| chain_failure(out, error))?,
        paid: 0,
    };
    asking.run()
}

impl Asking<'_> {
    fn run(mut self) -> Result<Report, Failure> {
        let (out, args) = (self.out, self.args);
        let question = self.wait(Question::read(&self.sender.chain, args.contract, args.id))?;
        let verifier = self.wait(answers::trusted_verifier(&self.sender, question.answers))?;
        let mut prover = self.open_prover()?;
        let model = self.home.sdk(out).open_for_proving(&args.model, &prover)?;
        let warnings = verify::model_warnings(self.home, model.folder());
        verify::print_warnings(out, &warnings);
        let options = ProveOptions::default().padded(true);
        prover.check(&model, &options, false)?;
        let (list, is_registered) = self.key_list(&question, &model)?;

        let inference = prover.generate(&model, &request(&question)?)?;
        let (prompt, answer) = (inference.prompt_ids(), inference.completion_ids());
        let prompt_text = inference.texts().first().map_or("", |text| &text.prompt);
        out.field("prompt", format_args!("{prompt_text:?}"));
        out.field(
            "answer",
            format_args!("{:?}, ids {answer:?}", inference.completion()),
        );
        let job = prover.plan(&model, &inference, &options)?;
        let statement = Statement::blank(model.registration(), &job.input(), job.mode() as u8)
            .map_err(Error::from)?;
        let names = ChainModel::compressed(&statement, list.key(&statement)?);
        let mut json = json!({
            "contract": args.contract, "id": args.id, "model_key": question.model_key,
            "prompt": prompt_text, "prompt_ids": prompt, "answer": inference.completion(), "answer_ids": answer,
            "key": names.key(), "claim": names.claim(), "warnings": warnings, "sent": !args.pay.fee.dry_run,
        });

        // Proving takes minutes, so all that can be checked without it comes first.
        let submit = self.submit_args(verifier);
        let verified = self.wait(command::report_if_verified(&submit, &names))?;
        let proof_path = self.proof_path(&names);
        let mut gas = 0;
        if verified.is_none() {
            gas = estimate_gas(statement.header())?;
            self.wait(command::check_compressed_verifier(
                &submit,
                &self.sender.account,
                self.home.root(),
            ))?;
        }
        let mut unpaid_gas = answers::delivery_gas(prompt.len() + answer.len());
        if !is_registered {
            unpaid_gas += answers::registration_gas(&list);
        }
        // Once it is wrapped, a submission may be partly paid, and its session makes the exact checks at once.
        if !proof_path.exists() {
            unpaid_gas += gas;
        }
        self.check_funds(verifier, unpaid_gas)?;
        if args.pay.fee.dry_run {
            json["submission_l2_gas"] = json!(gas);
            let text = match verified {
                Some(_) => "nothing was sent; this answer is verified already".to_owned(),
                None => format!(
                    "nothing was proved or sent; the submission would take about {gas} L2 gas"
                ),
            };
            return Ok(Report { text, json });
        }

        let wrapped = match verified {
            Some(_) => None,
            None => Some(self.prove_and_wrap(&model, job, &names)?),
        };
        self.require_unchanged(&question)?;

        let registration =
            answers::register_list(&self.sender, self.fee(), question.answers, &list);
        let registration = self.wait(registration)?;
        json["registration"] = self.account_for(registration);
        let submit = self.submit_args(verifier);
        let submission = wrapped
            .map(|it| compressed::deliver(out, self.home, &submit, &self.sender.account, &it))
            .transpose()?;
        if let Some(report) = submission.or(verified) {
            json["submission"] = self.account_for(report);
        }
        // A failure is harmless: the file is not read once its claim is verified.
        let _ = std::fs::remove_file(proof_path);
        let delivery =
            answers::deliver_answer(&self.sender, self.fee(), args.contract, args.id, answer);
        let delivery = self.wait(delivery)?;
        json["delivery"] = self.account_for(delivery);
        json["paid"] = json!(strk(self.paid));
        let text = format!(
            "the contract has its answer, for {} STRK in all",
            strk_rounded_up(self.paid)
        );
        Ok(Report { text, json })
    }

    fn wait<T>(&self, work: impl Future<Output = Result<T, ChainError>>) -> Result<T, Failure> {
        let result = self.runtime.block_on(TERMINAL.scope(work));
        result.map_err(|error| chain_failure(self.out, error))
    }

    fn open_prover(&self) -> Result<Prover, Failure> {
        let (args, sdk) = (self.args, self.home.sdk(self.out));
        if args.device.device.is_some() && args.coordinator.is_some() {
            return Err(Failure::input(DEVICE_ON_CLUSTER));
        }
        let cluster =
            (args.coordinator.as_ref()).map(|address| sdk.cluster(address, args.client.as_deref()));
        Ok(device::open_prover(self.out, &sdk, &args.device)?.cluster(cluster.transpose()?))
    }

    /// Returns the list of the question's model key, and whether it is registered. Only the first caller needs to
    /// derive it.
    fn key_list(&self, question: &Question, model: &Model) -> Result<(KeyList, bool), Failure> {
        let key = question.model_key;
        if let Some(list) = self.wait(answers::registered_list(
            &self.sender.chain,
            question.answers,
            key,
        ))? {
            return Ok((require_model(list, model)?, true));
        }
        let list = self.args.list.find(self.out, model)?;
        if answers::model_key(&list) != key {
            return Err(Failure::input(format!(
                "the contract has the model key {key:#x}, not {}: give the --model and the --max-tokens of its template",
                list.model_key()
            )));
        }
        Ok((list, false))
    }

    /// Returns the fee options, with what is left of the limit.
    fn fee(&self) -> FeeArgs {
        let fee = self.args.pay.fee;
        FeeArgs {
            max_fee: fee.max_fee.map(|limit| limit.saturating_sub(self.paid)),
            ..fee
        }
    }

    /// Prints a step's report, adds its fee to the total, and returns its JSON.
    fn account_for(&mut self, Report { text, json }: Report) -> Value {
        self.out.line(text);
        let fee = json["paid"]
            .as_str()
            .or(json["transaction"]["fee_strk"].as_str());
        let fri = fee.and_then(|fee| parse_strk(fee).ok());
        self.paid = self.paid.saturating_add(fri.unwrap_or(0));
        json
    }

    fn submit_args(&self, verifier: Felt) -> SubmitArgs {
        SubmitArgs {
            // The proof is passed in memory.
            about: KeyArgs {
                proof: PathBuf::new(),
                model: String::new(),
            },
            contract: verifier,
            salt: Felt::ZERO,
            register: false,
            receipt: None,
            paymaster: None,
            pay: PayArgs {
                fee: self.fee(),
                ..self.args.pay.clone()
            },
        }
    }

    /// Checks the limit and the balance. A dry run does so too, to show whether the real one would begin.
    fn check_funds(&self, verifier: Felt, gas: u64) -> Result<(), Failure> {
        let mut submit = self.submit_args(verifier);
        submit.pay.fee.dry_run = false;
        self.wait(command::check_funds(&submit, &self.sender.account, gas))
    }

    /// Checks that nobody has answered or replaced the question in the minutes of proving.
    fn require_unchanged(&self, question: &Question) -> Result<(), Failure> {
        let AskArgs { contract, id, .. } = *self.args;
        if self.wait(Question::read(&self.sender.chain, contract, id))? == *question {
            return Ok(());
        }
        Err(Failure::input(
            "the contract's question has changed, so nothing was sent: repeat the command to answer the new one",
        ))
    }

    /// Returns where a proof is kept from its wrap until its verdict. The wrap's cache and the submission's journal
    /// can only be found with the proof.
    fn proof_path(&self, names: &ChainModel) -> PathBuf {
        let name = format!("ask-{:#x}-{:#x}.obk", names.key(), names.claim());
        self.home.root().join("chain").join(name)
    }

    fn prove_and_wrap(
        &self,
        model: &Model,
        job: Job<'_>,
        names: &ChainModel,
    ) -> Result<WrappedProof, Failure> {
        let (out, home, args) = (self.out, self.home, self.args);
        let options = where_proved(
            &args.device,
            args.coordinator.as_deref(),
            args.client.as_deref(),
        )?;
        let path = self.proof_path(names);
        let proof = match std::fs::read(&path) {
            Ok(kept) if compression::is_wrapped(home, &kept) => kept,
            _ => job.run()?.bytes().to_vec(),
        };
        let wrapped = compression::wrap(out, home, model.registration(), &proof, &options)
            .map_err(|error| report_rejection(out, error))?;
        if Felt::from_bytes_be(&wrapped.named_key().to_bytes()) != names.key() {
            return Err(Failure::input(
                "the contract's key list has a key that this model does not give, so no honest proof can answer it, and none was sent",
            ));
        }
        std::fs::create_dir_all(home.root().join("chain"))
            .map_err(|error| Failure::input(format!("cannot write {}: {error}", path.display())))?;
        write_private(&path, &proof)?;
        Ok(wrapped)
    }
}

fn request(question: &Question) -> Result<Request, Failure> {
    let request =
        Request::new(Prompt::Ids(question.prompt.clone())).max_tokens(question.max_tokens as usize);
    if question.choices.iter().all(Vec::is_empty) {
        return Ok(request);
    }
    Ok(request.constraint(Constraint::tokens(question.choices.clone())?))
}
