//! Former names of renamed public items, so that programs written against earlier releases keep
//! compiling. Do not use them in new code.

pub(crate) mod root {
    pub use crate::ADMIN_CERT_LIFETIME_S as ADMIN_LIFE_S;
    pub use crate::SERVER_CERT_LIFETIME_S as SERVER_LIFE_S;
    pub use crate::TokenRequest as TokenOrder;
    pub use crate::is_renewal_due as is_due;
}

impl crate::Admissions {
    #[doc(hidden)]
    pub const fn with_life(self, lifetime: std::time::Duration) -> Self {
        Self::with_cert_lifetime(self, lifetime)
    }

    #[doc(hidden)]
    pub const fn life_s(&self) -> u64 {
        Self::cert_lifetime_s(self)
    }

    #[doc(hidden)]
    pub fn examine(
        &self,
        request: &obelysk_protocol::wire::Enrol,
        statement: impl FnOnce() -> Result<obelysk_net::identity::JoinStatement, crate::AdmissionError>,
    ) -> Result<(), crate::AdmissionError> {
        Self::check_token(self, request, statement)
    }

    #[doc(hidden)]
    pub fn keep_admin(
        &self,
        key: obelysk_net::identity::NodeKeyId,
    ) -> Result<(), crate::AdmissionError> {
        Self::revoke_other_admins(self, key)
    }

    #[doc(hidden)]
    pub fn client(
        &self,
        key: obelysk_net::identity::NodeKeyId,
    ) -> Result<(), crate::AdmissionError> {
        Self::authorise_client(self, key)
    }
}

impl crate::Authority {
    #[doc(hidden)]
    pub fn read_request(
        csr: &[u8],
    ) -> Result<
        (
            obelysk_net::identity::NodeKeyId,
            impl rcgen::PublicKeyData + use<>,
        ),
        crate::AdmissionError,
    > {
        Self::parse_csr(csr)
    }
}

impl crate::AdmissionError {
    #[doc(hidden)]
    pub const fn may_pass(&self) -> bool {
        Self::is_transient(self)
    }
}

impl crate::Registry {
    #[doc(hidden)]
    pub fn admit(
        &mut self,
        (now, peer_clock): (u64, u64),
        token: obelysk_net::identity::TokenId,
        node: obelysk_net::identity::NodeKeyId,
        name: &str,
        lifetime_s: u64,
    ) -> Result<(), crate::AdmissionError> {
        let applicant = crate::Applicant::new(node, name, peer_clock);
        Self::admit_node(self, now, token, applicant, lifetime_s)
    }

    #[doc(hidden)]
    pub fn keep_admin(
        &mut self,
        key: obelysk_net::identity::NodeKeyId,
    ) -> Result<(), crate::AdmissionError> {
        Self::revoke_other_admins(self, key)
    }

    #[doc(hidden)]
    pub fn client(
        &self,
        key: obelysk_net::identity::NodeKeyId,
    ) -> Result<(), crate::AdmissionError> {
        Self::authorise_client(self, key)
    }
}

impl crate::FileStorage {
    #[doc(hidden)]
    pub fn set_aside(&self) -> Result<(), crate::StorageError> {
        Self::retire_files(self)
    }
}
