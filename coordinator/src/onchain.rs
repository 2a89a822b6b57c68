//! Submits the proofs of finished jobs to a verifier contract on Starknet, using the coordinator's
//! settings for the contract and the paying account, and reports the outcome.
//!
//! The logic that prevents a transaction from being sent twice is in `obelysk-starknet`. The
//! account's key is read again for each proof, and is not kept in memory between proofs.

mod compressor;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};

use obelysk_protocol::transcript::{HashSuite as _, Poseidon252};
use obelysk_protocol::verifier::continued::is_continued;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_runtime::proving::job_bytes::JobSpec;
use obelysk_sdk::CompressOptions;
use obelysk_starknet::chain::Network;
use obelysk_starknet::command::{
    self, AccountArgs, FeeArgs, KeyArgs, NodeArgs, PayArgs, Report, SubmitArgs, felt,
};
use obelysk_starknet::fee::{parse_strk, strk_rounded_up};
use obelysk_starknet::journal::replication::{self, CheckpointStore};
use obelysk_starknet::model_cost::{JobCost, unsupported};
use obelysk_starknet::release::VERIFIER_ADDRESS;
use obelysk_starknet::submit::Submission;
use obelysk_starknet::submit::compressed::{estimate_gas, is_compressible};
use obelysk_starknet::{Account, ChainError};

use compressor::Compressor;
pub use obelysk_coordinator_server::SubmitSettings;
use obelysk_coordinator_server::{Checkpoints, Delivery, Destination, Fee};

/// The reason why the link of a continued proof is not submitted.
const NOT_CONTINUED: &str = "a contract cannot verify continued proofs";

/// Keeps a submission's journals in the coordinators' replicated state.
struct LedgerCheckpoints(Checkpoints);

impl CheckpointStore for LedgerCheckpoints {
    fn save(
        &self,
        checkpoint: String,
        progress: String,
    ) -> Pin<Box<dyn Future<Output = bool> + Send + '_>> {
        Box::pin(self.0.save(checkpoint, progress))
    }
}

/// Submits proofs to one contract.
pub struct Submitter {
    args: SubmitArgs,
    /// Registrations of the models whose proofs can be submitted, by model id.
    models: Mutex<BTreeMap<[u8; 32], Arc<Registered>>>,
    /// Home folder, under which the submission journals are stored. They record each submission's
    /// transactions, so that it can resume.
    home: PathBuf,
    confirms_published: bool,
    /// Set if the operator pays for the proofs of default registrations too.
    compressor: Option<Compressor>,
}

impl Submitter {
    /// Creates a submitter for those `models` that are registered with the on-chain hash suite.
    /// The coordinator adds published models when it has a proof of them.
    /// Submission journals are stored under `home`, like those of `obelysk submit`. The account is
    /// read once here, so that problems with it are reported at startup.
    ///
    /// # Errors
    /// A setting is missing or invalid, or the account cannot be read.
    pub fn new(
        settings: &SubmitSettings,
        models: impl IntoIterator<Item = Registered>,
        home: &Path,
    ) -> Result<Self, ChainError> {
        let args = submit_args(settings)?;
        args.account()?;
        let models = models
            .into_iter()
            .filter(|model| model.suite() == Poseidon252::ID)
            .filter(|model| {
                unsupported(model)
                    .inspect(|reason| tracing::warn!(model = hex::encode(model.id()), "{reason}"))
                    .is_none()
            });
        Ok(Self {
            args,
            models: Mutex::new(models.map(|model| (model.id(), Arc::new(model))).collect()),
            home: home.to_owned(),
            confirms_published: false,
            compressor: None,
        })
    }

    /// Agrees to pay for published models too, in a cluster whose stored record of deliveries excludes them.
    #[must_use]
    pub fn confirm_published(self, confirms_published: bool) -> Self {
        Self {
            confirms_published,
            ..self
        }
    }

    /// Sets the tip in fri, and the margins in percent, as the options of `obelysk submit` do.
    #[must_use]
    pub fn bidding(
        mut self,
        tip: Option<u64>,
        gas_margin: Option<u16>,
        price_margin: Option<u16>,
    ) -> Self {
        let fees = &mut self.args.pay.fee;
        fees.tip = tip.unwrap_or_default();
        fees.gas_margin = gas_margin;
        fees.price_margin = price_margin;
        self
    }

    /// Also submits the proofs of default registrations, among `models` or published later, and compresses
    /// them with these options.
    #[must_use]
    pub fn compress_with(
        mut self,
        options: CompressOptions,
        models: impl IntoIterator<Item = Registered>,
    ) -> Self {
        let own = self
            .models
            .get_mut()
            .unwrap_or_else(PoisonError::into_inner);
        own.extend(
            models
                .into_iter()
                .filter(is_compressible)
                .map(|model| (model.id(), Arc::new(model))),
        );
        self.compressor = Some(Compressor::new(options, &self.home));
        self
    }

    /// Returns the compressor, if this model's proofs need it.
    fn compressor_of(&self, model: &Registered) -> Option<&Compressor> {
        self.compressor.as_ref().filter(|_| is_compressible(model))
    }

    fn model(&self, id: &[u8; 32]) -> Option<Arc<Registered>> {
        let models = self.models.lock().unwrap_or_else(PoisonError::into_inner);
        models.get(id).cloned()
    }

    /// Checks that the account could pay for a proof's submission, unless the work of wrapping it is done.
    async fn check_funds(
        &self,
        compressor: &Compressor,
        account: &Account,
        proof: &[u8],
    ) -> Result<(), ChainError> {
        if compressor.is_wrapped(proof) {
            return Ok(());
        }
        let gas = estimate_gas(compressor::statement(proof)?.header())?;
        command::check_funds(&self.args, account, gas).await
    }

    /// Returns the report of a claim that is verified already, and so needs no wrap. A key that is not cached is not
    /// derived for this, because compressing gives it too.
    async fn report_if_verified(
        &self,
        compressor: &Compressor,
        model: &Registered,
        proof: &[u8],
    ) -> Result<Option<Report>, ChainError> {
        match compressor.cached_key_and_claim(model, proof) {
            Some(names) => command::report_if_verified(&self.args, &names).await,
            None => Ok(None),
        }
    }

    /// Registers the model with the contract if necessary, and sends the proof's transactions.
    async fn submit(
        &self,
        model: &Arc<Registered>,
        proof: Arc<Vec<u8>>,
        mut checkpoints: Option<Checkpoints>,
    ) -> Result<Report, ChainError> {
        let previous = checkpoints.as_mut().and_then(Checkpoints::take_previous);
        let compressor = self.compressor_of(model);
        let wrapped = match compressor {
            Some(compressor) => {
                let account = command::check_compressed(&self.args, &self.home).await?;
                if previous.is_none()
                    && !compressor.is_wrapped(&proof)
                    && let Some(report) = self.report_if_verified(compressor, model, &proof).await?
                {
                    return Ok(report);
                }
                // A submission that has begun may be partly paid, and its session makes the exact checks.
                if previous.is_none()
                    && let Err(error) = self.check_funds(compressor, &account, &proof).await
                {
                    // A claim that is verified already costs nothing.
                    let names = compressor.key_and_claim(model.clone(), &proof).await?;
                    return (command::report_if_verified(&self.args, &names).await?).ok_or(error);
                }
                let job = checkpoints.as_ref().map(Checkpoints::job);
                Some(compressor.wrap(job, model.clone(), proof.clone()).await?)
            }
            None => None,
        };
        let account = self.args.account()?;
        let model = model.clone();
        let contract = self.args.contract;
        let sender = account.address();
        let salt = self.args.salt;
        // Verifying the proof and splitting it into transactions takes seconds of CPU time.
        let preparation = tokio::task::spawn_blocking(move || match wrapped {
            Some(wrapped) => Submission::compressed(&wrapped, contract, sender, salt),
            None => Submission::new(&model, &proof, contract, sender, salt),
        })
        .await;
        let submission = preparation.map_err(|e| {
            ChainError::NotReady(format!(
                "internal error while preparing the submission ({e}); report this"
            ))
        })??;
        let sending = command::register_and_deliver(&self.args, &account, &submission, &self.home);
        let Some(checkpoints) = checkpoints else {
            return sending.await;
        };
        let store = Box::new(LedgerCheckpoints(checkpoints));
        replication::attach(sending, &self.home, previous.as_deref(), store)?.await
    }

    /// Submits a proof, and decides whether a failure is retried.
    async fn deliver(
        &self,
        model: [u8; 32],
        proof: Arc<Vec<u8>>,
        checkpoints: Option<Checkpoints>,
    ) -> Delivery {
        let Some(model) = self.model(&model) else {
            return Delivery::Later(
                "the model is not registered for on-chain submission at this coordinator"
                    .to_owned(),
            );
        };
        if is_continued(&proof) {
            return Delivery::Never(NOT_CONTINUED.to_owned());
        }
        let bill = checkpoints.as_ref().map(Checkpoints::fee);
        match self.submit(&model, proof, checkpoints).await {
            Ok(report) => {
                if let Some((bill, fee)) = bill.zip(fee(&report)) {
                    let _ = bill.set(fee);
                }
                Delivery::Done(summary(&report))
            }
            Err(ChainError::FeeAboveBound { need, bound }) => Delivery::Later(format!(
                "the spending limit stopped it, because it could cost up to {need} STRK, and \
                 {bound} are allowed: wait for a lower gas price, or restart the coordinators with \
                 a higher --max-fee"
            )),
            Err(error) if error.is_final() => Delivery::Never(format!(
                "{error}; the proof itself is still valid, and you can retry with `obelysk submit`"
            )),
            Err(error) => Delivery::Later(error.to_string()),
        }
    }
}

impl Destination for Submitter {
    fn name(&self) -> String {
        // The name changes with the operator's agreement, so that no earlier proof is paid for.
        let scope = self.compressor.as_ref().map_or("", |_| ", also compressed");
        format!(
            "contract {:#x} on {}{scope}",
            self.args.contract, self.args.pay.node.network
        )
    }

    fn takes(&self, model: &[u8; 32]) -> bool {
        self.model(model).is_some()
    }

    fn add_model(&self, model: &[u8; 32], registration: &[u8]) -> Result<(), String> {
        let registered = Registered::read(registration)
            .ok()
            .filter(|registered| registered.id() == *model)
            .ok_or("the model's published registration is damaged; use `obelysk submit`")?;
        if self.compressor_of(&registered).is_none()
            && let Some(reason) = unsupported(&registered)
        {
            return Err(match is_compressible(&registered) {
                true => format!("{reason}; or restart the coordinators with --submit-compressed"),
                false => reason,
            });
        }
        let mut models = self.models.lock().unwrap_or_else(PoisonError::into_inner);
        models.insert(*model, Arc::new(registered));
        Ok(())
    }

    fn confirms_published(&self) -> bool {
        self.confirms_published
    }

    fn send(
        &self,
        model: [u8; 32],
        proof: Arc<Vec<u8>>,
    ) -> Pin<Box<dyn Future<Output = Delivery> + Send + '_>> {
        Box::pin(self.deliver(model, proof, None))
    }

    fn resume(
        &self,
        model: [u8; 32],
        proof: Arc<Vec<u8>>,
        checkpoints: Checkpoints,
    ) -> Pin<Box<dyn Future<Output = Delivery> + Send + '_>> {
        Box::pin(self.deliver(model, proof, Some(checkpoints)))
    }

    fn prepares(&self, model: &[u8; 32]) -> bool {
        (self.model(model)).is_some_and(|model| self.compressor_of(&model).is_some())
    }

    fn prepare(
        &self,
        job: [u8; 32],
        model: [u8; 32],
        proof: Arc<Vec<u8>>,
    ) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(async move {
            // The wrap is cached. No team is billed for it while the account could not submit it, or need not.
            if let Some(model) = self.model(&model)
                && let Some(compressor) = self.compressor_of(&model)
                && let Ok(account) = command::check_compressed(&self.args, &self.home).await
                && (self.check_funds(compressor, &account, &proof).await).is_ok()
                && let Ok(None) = self.report_if_verified(compressor, &model, &proof).await
            {
                let _ = compressor.wrap(Some(job), model, proof).await;
            }
        })
    }

    fn check(&self, model: &[u8; 32], spec: &[u8]) -> Result<Option<String>, String> {
        let Some(model) = self.model(model) else {
            return Ok(None);
        };
        let spec = JobSpec::decode(spec).map_err(|error| error.to_string())?;
        if spec.link.is_some() {
            return Err(NOT_CONTINUED.to_owned());
        }
        let cost = if self.compressor_of(&model).is_some() {
            JobCost::compressed(&spec.input(), compressor::forecast_gas(&model, &spec)?)
        } else {
            let mode = Mode::from_id(spec.mode).ok_or("its mode is unknown")?;
            JobCost::new(&model, &spec.input(), mode).map_err(|error| error.to_string())?
        };
        let fees = &self.args.pay.fee;
        let needed_limit = match self.args.pay.node.network.parse::<Network>() {
            // A paymaster may pay the fees itself.
            Ok(network) if self.args.paymaster.is_none() => cost
                .needed_limit(&network, fees.bid(), fees.max_fee)
                .map_err(|reason| format!("{reason}, on the coordinators"))?,
            _ => None,
        };
        let limit = needed_limit.map_or_else(String::new, |limit| {
            format!(
                ", which needs a spending limit and a balance of {}",
                strk_rounded_up(limit)
            )
        });
        Ok(Some(format!(
            "{cost}{limit}; `obelysk chain wait` waits for the contract's verdict"
        )))
    }
}

/// Returns what a submission has cost, unless the contract had verified its proof before.
fn fee(report: &Report) -> Option<Fee> {
    let last = report.json["transactions"].as_array()?.last()?;
    Some(Fee {
        last_transaction: last["hash"].as_str()?.to_owned(),
        fri: parse_strk(report.json["paid"].as_str()?).ok()?,
    })
}

/// Describes a finished submission in one line.
fn summary(report: &Report) -> String {
    let verdict = report.text.lines().next().unwrap_or_default();
    let receipt = &report.json;
    let Some((transactions, paid)) = receipt["transactions"]
        .as_array()
        .zip(receipt["paid"].as_str())
    else {
        return verdict.to_owned();
    };
    let gas = transactions
        .iter()
        .filter_map(|transaction| transaction["l2_gas"].as_u64())
        .fold(0, u64::saturating_add);
    format!(
        "{verdict}, {} transactions, {gas} L2 gas, {paid} STRK",
        transactions.len()
    )
}

/// Converts the coordinator's settings into the arguments of `obelysk submit`.
fn submit_args(settings: &SubmitSettings) -> Result<SubmitArgs, ChainError> {
    let contract = match settings.contract.as_str() {
        "" => VERIFIER_ADDRESS,
        address => address,
    };
    let contract = felt(contract).map_err(ChainError::Input)?;
    let network = settings.network.clone();
    if network.is_empty() {
        return Err(ChainError::Input(
            "proofs are to be submitted, but no network is given: pass --network NAME".to_owned(),
        ));
    }
    let _: Network = network.parse()?;
    let optional_text = |value: &str| (!value.is_empty()).then(|| value.to_owned());
    let optional_path = |value: &Path| (!value.as_os_str().is_empty()).then(|| value.to_owned());
    let node_args = NodeArgs {
        rpc: optional_text(&settings.rpc),
        network,
        secrets: None,
    };
    node_args.url()?;
    let account = AccountArgs {
        account: optional_path(&settings.account),
        account_name: optional_text(&settings.account_name),
        keystore: optional_path(&settings.keystore),
        password_file: optional_path(&settings.password_file),
        address: optional_text(&settings.address),
    };
    let max_fee = optional_text(&settings.max_fee)
        .map(|fee| parse_strk(&fee))
        .transpose()
        .map_err(ChainError::Input)?;
    // No proof file or model name is needed, because each proof is passed in memory.
    let key_args = KeyArgs {
        proof: PathBuf::new(),
        model: String::new(),
    };
    let pay_args = PayArgs {
        node: node_args,
        account,
        fee: FeeArgs {
            max_fee,
            ..FeeArgs::default()
        },
    };
    Ok(SubmitArgs {
        register: true,
        about: key_args,
        contract,
        // The salt distinguishes submissions of the same proof by the same account. Zero is the
        // default of `obelysk submit`.
        salt: felt("0").map_err(ChainError::Input)?,
        receipt: None,
        paymaster: optional_text(&settings.paymaster),
        pay: pay_args,
    })
}
