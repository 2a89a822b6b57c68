//! Former names of renamed public items, so that programs written against earlier releases keep
//! compiling. Do not use them in new code.

pub(crate) mod root {
    pub use crate::outside_execution as outside;
}

pub(crate) mod abi {
    pub use crate::abi::DecodedEvent as Decoded;
}

pub(crate) mod chain {
    pub use crate::chain::LandedTransaction as Landed;
}

pub(crate) mod command {
    pub use crate::command::CommandFuture as Reporting;
    pub use crate::command::ModelAndProof as About;
    pub use crate::command::completion_report as done;
    pub use crate::command::describe_transaction as transaction;
    pub use crate::command::dry_run_report as rehearsed;
}

pub(crate) mod events {
    pub use crate::events::EmittedEvent as Emitted;
}

pub(crate) mod fee {
    pub use crate::fee::MIN_L2_PRICE as LEAST_L2_PRICE;
    pub use crate::fee::strk_rounded_up as about;
}

pub(crate) mod forecast {
    pub use crate::forecast::typical_positions as drawn;
}

pub(crate) mod journal {
    pub use crate::journal::AttemptStatus as Fate;
}

pub(crate) mod origin {
    #[doc(hidden)]
    pub async fn check_for(
        chain: &crate::Chain,
        address: crate::Felt,
        role: crate::origin::Role,
        (account, home): (&crate::Account, &std::path::Path),
    ) -> Result<(), crate::ChainError> {
        crate::origin::check_for_account(chain, address, role, account, home).await
    }
}

pub(crate) mod outside_execution {
    pub use crate::outside_execution::ExpectedMessage as Wanted;
    pub use crate::outside_execution::OutsideExecution as Outside;
}

pub(crate) mod rpc {
    pub use crate::rpc::RpcFuture as Asking;
}

pub(crate) mod session {
    pub use crate::session::TIMEOUT as PATIENCE;
}

pub(crate) mod submit {
    pub use crate::submit::resolve_verifier as meant;
}

pub(crate) mod variables {
    pub use crate::variables::VariablesGuard as Given;
    pub use crate::variables::provide as give;
}

impl crate::Account {
    #[doc(hidden)]
    pub fn carried_by(self, paymaster: Option<crate::paymaster::Paymaster>) -> Self {
        Self::with_paymaster(self, paymaster)
    }

    #[doc(hidden)]
    pub fn bidding(self, bid: crate::fee::Bid) -> Self {
        Self::with_bid(self, bid)
    }
}

impl crate::command::ChainCommand {
    #[doc(hidden)]
    pub fn about(&self) -> Option<&crate::command::KeyArgs> {
        Self::proof_args(self)
    }

    #[doc(hidden)]
    pub fn model_alone(&self) -> Option<&str> {
        Self::model_without_proof(self)
    }
}

impl crate::devnet::Devnet {
    #[doc(hidden)]
    pub async fn ask(
        &self,
        method: &'static str,
        params: serde_json::Value,
    ) -> Result<serde_json::Value, crate::ChainError> {
        Self::request(self, method, params).await
    }
}

impl crate::Chain {
    #[doc(hidden)]
    pub fn has(&self, block: crate::events::Block) -> crate::rpc::RpcFuture<'_, bool> {
        Self::contains_block(self, block)
    }

    #[doc(hidden)]
    pub fn events(
        &self,
        contract: crate::Felt,
        (from, to): (u64, u64),
        token: Option<&str>,
    ) -> crate::rpc::RpcFuture<'_, crate::events::Page> {
        Self::events_in(self, contract, from..=to, token)
    }
}

impl crate::forecast::Forecast {
    #[doc(hidden)]
    pub fn of(
        model: &obelysk_protocol::verifier::registered::Registered,
        shape: &obelysk_protocol::chain::Shape,
        programs: &[obelysk_protocol::chain::Program],
        positions: &[usize],
        max_felts: usize,
    ) -> Result<Self, crate::ChainError> {
        Self::from_programs(model, shape, programs, positions, max_felts)
    }

    #[doc(hidden)]
    pub fn too_dear(&self) -> Option<(&str, u64)> {
        Self::call_over_gas_limit(self)
    }
}

impl crate::journal::Header {
    #[doc(hidden)]
    pub fn is_of(&self, path: &std::path::Path) -> bool {
        Self::matches_file(self, path)
    }
}

impl crate::chain::Network {
    #[doc(hidden)]
    pub fn is_for_trials(&self) -> bool {
        Self::is_test_network(self)
    }
}

impl crate::origin::Role {
    #[doc(hidden)]
    pub fn of(class: crate::Felt) -> Option<Self> {
        Self::from_class(class)
    }
}

impl crate::rpc::Rpc {
    #[doc(hidden)]
    pub fn through(url: &str, proxy: Option<&str>) -> Result<Self, crate::ChainError> {
        Self::with_proxy(url, proxy)
    }

    #[doc(hidden)]
    pub fn ask<'a>(
        &'a self,
        method: &'static str,
        params: &'a serde_json::Value,
    ) -> crate::rpc::RpcFuture<'a, serde_json::Value> {
        Self::request(self, method, params)
    }
}

impl crate::sender::Sender {
    #[doc(hidden)]
    pub fn rehearse<'a>(
        &'a self,
        step: &'a crate::session::Step,
    ) -> crate::rpc::RpcFuture<'a, crate::session::Estimate> {
        Self::simulate(self, step)
    }
}

impl crate::submit::ChainModel {
    #[doc(hidden)]
    pub fn is_known_to(
        &self,
        abi: &crate::abi::Abi,
        contract: starknet_rust_core::types::Felt,
    ) -> Result<(), crate::ChainError> {
        Self::check_supported_by(self, abi, contract)
    }
}

impl crate::submit::Submission {
    #[doc(hidden)]
    pub fn at(self, contract: starknet_rust_core::types::Felt) -> Self {
        Self::with_contract(self, contract)
    }
}

impl crate::terminal::Terminal {
    #[doc(hidden)]
    pub fn attend(
        self,
        command: crate::command::CommandFuture<'_>,
    ) -> crate::command::CommandFuture<'_> {
        Self::attach(self, command)
    }

    #[doc(hidden)]
    pub fn before<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        Self::scope::<F>(self, work)
    }
}
