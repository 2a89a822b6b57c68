//! Former names of renamed public items, so that programs written against earlier releases keep
//! compiling. Do not use them in new code.

pub(crate) mod root {
    pub use crate::CoordinatorState as Facts;
    pub use crate::JobSummary as JobFacts;
}

pub(crate) mod replica {
    pub use crate::replica::ReplicaAddresses as Place;
    pub use crate::replica::certificate_request as request;
    pub use crate::replica::is_replica as is_one;
}

impl crate::CoordinatorConfig {
    #[doc(hidden)]
    pub fn place(
        &self,
    ) -> Result<Option<crate::replica::ReplicaAddresses>, crate::CoordinatorError> {
        Self::replica_addresses(self)
    }
}

impl crate::evidence::Evidence {
    #[doc(hidden)]
    pub fn keep(
        &self,
        charge: &crate::evidence::Charge,
        exhibits: &crate::evidence::Exhibits,
    ) -> std::io::Result<Option<std::path::PathBuf>> {
        Self::store(self, charge, exhibits)
    }
}

impl crate::Handle {
    #[doc(hidden)]
    pub fn send_on(&self, destination: std::sync::Arc<dyn crate::Destination>) {
        Self::forward_proofs(self, destination)
    }
}

impl crate::replica::Replica {
    #[doc(hidden)]
    pub fn join(
        (dir, blobs): (&std::path::Path, &obelysk_coordinator_blobs::Blobs),
        addrs: &crate::replica::ReplicaAddresses,
        cluster: &obelysk_net::identity::Credential,
        added: obelysk_protocol::wire::PeerAdded,
    ) -> Result<Self, crate::replica::ReplicaError> {
        Self::join_cluster(dir, blobs, addrs, cluster, added)
    }

    #[doc(hidden)]
    pub fn facts(&self) -> crate::CoordinatorState {
        Self::state(self)
    }

    #[doc(hidden)]
    pub async fn authority_known(&self) -> Result<(), crate::replica::ReplicaError> {
        Self::wait_for_authority(self).await
    }

    #[doc(hidden)]
    pub fn keep_certified(
        &self,
        dir: &std::path::Path,
        admissions: std::sync::Arc<obelysk_coordinator_identity::Admissions>,
    ) -> Result<(), crate::replica::ReplicaError> {
        Self::start_certificate_renewal(self, dir, admissions)
    }
}
