//! Former names of renamed public items, so that programs written against earlier releases keep
//! compiling. Do not use them in new code.

pub(crate) mod root {
    pub use crate::Bootstrap as Begin;
    pub use crate::InvalidMessage as Refusal;
    pub use crate::Membership as Electorate;
    pub use crate::MembershipView as View;
    pub use crate::PeerRequestHandler as Questions;
    pub use crate::StartOptions as Start;
}

pub(crate) mod core {
    pub use crate::core::HaltReason as Halt;
    pub use crate::core::PendingStep as Turn;
    pub use crate::core::RaftTuning as Pace;
    pub use crate::core::StepOutput as Done;
}

pub(crate) mod log {
    pub use crate::log::InvalidLog as NoLog;
}

pub(crate) mod member {
    pub use crate::member::MAX_MEMBER_ADDRESS_BYTES as MAX_PLACE_BYTES;
    pub use crate::member::MAX_REMOVED as MAX_GONE;
    pub use crate::member::RemovedIds as Gone;
}

pub(crate) mod transport {
    pub use crate::transport::PeerRequestHandler as Questions;
}

impl crate::core::Core {
    #[doc(hidden)]
    pub fn not_sent(&mut self, to: u64) {
        Self::report_unreachable(self, to)
    }
}

impl crate::RaftConsensus {
    #[doc(hidden)]
    pub fn electorate(&self) -> tokio::sync::watch::Receiver<crate::Membership> {
        Self::membership(self)
    }

    #[doc(hidden)]
    pub async fn learn(
        &self,
        member: crate::member::Member,
    ) -> Result<(), crate::member::ChangeError> {
        Self::add_learner(self, member).await
    }
}

impl crate::log::Log {
    #[doc(hidden)]
    pub fn parts(&self) -> crate::log::Writes {
        Self::to_writes(self)
    }

    #[doc(hidden)]
    pub const fn hard(&self) -> &raft::eraftpb::HardState {
        Self::hard_state(self)
    }

    #[doc(hidden)]
    pub fn take_wanted(&self) -> bool {
        Self::take_snapshot_request(self)
    }
}
