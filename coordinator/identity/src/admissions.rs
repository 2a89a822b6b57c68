//! Combines the certificate authority and the registry (the cluster's join tokens, members and
//! clients) with durable storage. Every change is applied to a copy of the registry and persisted
//! before it takes effect.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use obelysk_net::identity::{
    ClusterId, Credential, Id, JoinStatement, NodeKeyId, Token, TokenId, TokenSeed, unix_now,
};
use obelysk_net::transport::Fingerprint;
use obelysk_net::transport::rustls::pki_types::CertificateDer;
use obelysk_wire::Enrol;
use ring::rand::{SecureRandom as _, SystemRandom};

use super::authority::ADMIN_CERT_LIFETIME_S;
use super::{
    AdmissionError, Applicant, Authority, ClientRecord, Document, Member, MemoryStorage, Registry,
    Storage, TokenRecord,
};

/// Lifetime of a node's certificate: a stolen certificate is usable for at most a day.
const NODE_CERT_LIFETIME: Duration = Duration::from_secs(86_400);

/// Maximum lifetime of a client's certificate: a year, like an administrator's.
const MAX_CLIENT_CERT_LIFETIME: Duration = Duration::from_secs(366 * 86_400);

/// The cluster's admission service: decides who may join, issues certificates and persists the
/// membership.
#[derive(Debug)]
pub struct Admissions {
    authority: Authority,
    storage: Arc<dyn Storage>,
    registry: Mutex<Registry>,
    /// Held for a whole change, including the wait for the log, and contains the term in which the
    /// registry was last loaded. The `registry` lock is held only briefly, because threads that
    /// serve sockets also take it.
    write_lock: Mutex<u64>,
    cert_lifetime: Duration,
}

/// Parameters of a new join token.
#[derive(Debug, Clone, Copy)]
pub struct TokenRequest {
    /// Ed25519 public key.
    pub public_key: [u8; 32],
    /// Validity period in seconds.
    pub ttl_s: u64,
    /// Number of machines that the token may admit, or [`crate::UNLIMITED_USES`].
    pub uses: u32,
}

impl Admissions {
    /// Loads the cluster's state from `storage`, or creates a new cluster if the storage is empty.
    ///
    /// # Errors
    /// [`AdmissionError`]: the state is unreadable or damaged, or cannot be written.
    pub fn open(storage: Arc<dyn Storage>) -> Result<Self, AdmissionError> {
        let registry = match storage.read(Document::Registry)? {
            Some(bytes) => Registry::from_bytes(&bytes)?,
            None => Registry::default(),
        };
        let authority = match storage.read(Document::Authority)? {
            Some(bytes) => Authority::from_bytes(&bytes)?,
            None => {
                let generated = Authority::generate()?;
                storage.write(Document::Authority, &generated.to_bytes()?)?;
                tracing::info!(cluster = %generated.cluster(), "created a new cluster");
                generated
            }
        };
        let registry = Mutex::new(registry);
        let write_lock = Mutex::new(storage.term());
        Ok(Self {
            authority,
            storage,
            registry,
            write_lock,
            cert_lifetime: NODE_CERT_LIFETIME,
        })
    }

    /// Reloads the registry from storage, where another coordinator may have changed it.
    ///
    /// # Errors
    /// [`AdmissionError`]: the registry is unreadable or damaged. The previous registry stays in effect.
    pub fn reload(&self) -> Result<(), AdmissionError> {
        let _guard = self
            .write_lock
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        self.load_registry()
    }

    fn load_registry(&self) -> Result<(), AdmissionError> {
        if let Some(bytes) = self.storage.read(Document::Registry)? {
            let stored = Registry::from_bytes(&bytes)?;
            *self.lock() = stored;
        }
        Ok(())
    }

    /// Creates a cluster whose state lives only in this process's memory.
    ///
    /// # Errors
    /// [`AdmissionError::Authority`] when the system's random number generator fails.
    pub fn in_memory() -> Result<Self, AdmissionError> {
        Self::open(Arc::new(MemoryStorage::default()))
    }

    /// Sets the lifetime of node certificates, in whole seconds.
    #[must_use]
    pub const fn with_cert_lifetime(mut self, lifetime: Duration) -> Self {
        self.cert_lifetime = lifetime;
        self
    }

    /// Returns the certificate authority.
    #[must_use]
    pub const fn authority(&self) -> &Authority {
        &self.authority
    }

    /// Returns the cluster's id.
    #[must_use]
    pub const fn cluster(&self) -> ClusterId {
        self.authority.cluster()
    }

    /// Returns the fingerprint of the authority's key, which all peers pin.
    #[must_use]
    pub const fn pin(&self) -> Fingerprint {
        self.authority.pin()
    }

    /// Returns the key of the tickets with which nodes download weights from any coordinator.
    #[must_use]
    pub fn ticket_key(&self) -> [u8; 32] {
        let context = "obelysk 2027-01 tickets for weights";
        self.authority.derive_secret(context)
    }

    /// Returns the lifetime of a new node certificate, in seconds.
    #[must_use]
    pub const fn cert_lifetime_s(&self) -> u64 {
        self.cert_lifetime.as_secs()
    }

    fn lock(&self) -> MutexGuard<'_, Registry> {
        self.registry.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies a change to a copy of the registry, persists the copy, and only then makes it
    /// current. Blocks on the disk, so it must not run on a thread that serves sockets.
    fn update_registry<T>(
        &self,
        change: impl FnOnce(&mut Registry) -> Result<T, AdmissionError>,
    ) -> Result<T, AdmissionError> {
        let mut loaded_term = self
            .write_lock
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let term = self.storage.term();
        if *loaded_term != term {
            // Another coordinator may have been the leader in between.
            self.load_registry()?;
            *loaded_term = term;
        }
        let mut updated_registry = self.lock().clone();
        let outcome = change(&mut updated_registry)?;
        if updated_registry != *self.lock() {
            self.storage
                .write_in(term, Document::Registry, &updated_registry.to_bytes()?)?;
            *self.lock() = updated_registry;
        }
        Ok(outcome)
    }

    /// Registers a join token by its public key; the secret key stays with the caller.
    ///
    /// # Errors
    /// [`AdmissionError`]: the lifetime is too long, there are too many tokens, or the state cannot be persisted.
    pub fn add_token(&self, request: TokenRequest) -> Result<TokenRecord, AdmissionError> {
        let mut id = [0; 16];
        SystemRandom::new().fill(&mut id).map_err(|_| {
            AdmissionError::Authority("the system's random number generator failed".to_owned())
        })?;
        let TokenRequest {
            public_key,
            ttl_s,
            uses,
        } = request;
        self.update_registry(|registry| {
            registry
                .add_token(unix_now(), Id(id), public_key, ttl_s, uses)
                .cloned()
        })
    }

    /// Creates a complete token, including its secret, for nodes that this process starts itself.
    ///
    /// # Errors
    /// As [`Admissions::add_token`].
    pub fn invite(
        &self,
        ttl_s: u64,
        uses: u32,
        addresses: Vec<String>,
    ) -> Result<Token, AdmissionError> {
        let to_admission_error =
            |e: obelysk_net::identity::TokenError| AdmissionError::Authority(e.to_string());
        let seed = TokenSeed::generate().map_err(to_admission_error)?;
        let record = self.add_token(TokenRequest {
            public_key: seed.public_key().map_err(to_admission_error)?,
            ttl_s,
            uses,
        })?;
        Ok(seed.build_token(
            self.cluster(),
            self.pin(),
            record.id,
            record.expires_unix_s,
            addresses,
        ))
    }

    /// Revokes a token, so that it admits no further machines.
    ///
    /// # Errors
    /// [`AdmissionError::NoSuch`] if the token is unknown; [`AdmissionError::Storage`] if the state
    /// cannot be persisted.
    pub fn revoke_token(&self, id: TokenId) -> Result<(), AdmissionError> {
        self.update_registry(|registry| registry.revoke_token(id))
    }

    /// Handles a join request. The request must be signed with the token's key, over the bytes that
    /// `statement` returns, which tie the signature to this connection. Never panics, whatever the
    /// request contains.
    ///
    /// # Errors
    /// [`AdmissionError`]: the token, the signature or the certificate request is invalid, the registry refuses the machine, or the state cannot be persisted.
    pub fn enrol(
        &self,
        request: &Enrol,
        statement: impl FnOnce() -> Result<JoinStatement, AdmissionError>,
    ) -> Result<(NodeKeyId, CertificateDer<'static>), AdmissionError> {
        let token = self.authenticate_token(request, statement)?;
        let now = unix_now();
        let (node, _) = Authority::parse_csr(&request.csr)?;
        let certificate = self
            .authority
            .certify_node(&request.csr, now, self.cert_lifetime)?;
        let applicant = Applicant {
            machine: Authority::machine_of(&request.csr).unwrap_or(node),
            ..Applicant::new(node, &request.name, request.unix_s)
        };
        self.update_registry(|registry| {
            registry.admit_node(now, token, applicant, self.cert_lifetime_s())
        })?;
        tracing::info!(%node, name = request.name, %token, "admitted");
        Ok((node, certificate))
    }

    /// Checks whether the request's token would admit a new machine now. Admits no machine and
    /// spends no use of the token.
    ///
    /// # Errors
    /// As [`Admissions::enrol`].
    pub fn check_token(
        &self,
        request: &Enrol,
        statement: impl FnOnce() -> Result<JoinStatement, AdmissionError>,
    ) -> Result<(), AdmissionError> {
        let token = self.authenticate_token(request, statement)?;
        // Try the admission on a copy that is then discarded, with a placeholder node id.
        let mut copy = self.lock().clone();
        let applicant = Applicant::new(Id([0; 32]), &request.name, request.unix_s);
        copy.admit_node(unix_now(), token, applicant, self.cert_lifetime_s())
    }

    /// Verifies the request's signature and returns the id of the token that made it.
    fn authenticate_token(
        &self,
        request: &Enrol,
        statement: impl FnOnce() -> Result<JoinStatement, AdmissionError>,
    ) -> Result<TokenId, AdmissionError> {
        if request.cluster != self.cluster().0 {
            return Err(AdmissionError::OtherCluster(Id(request.cluster)));
        }
        let token = Id(request.token);
        // The signature is checked first, so a peer without the token's key learns nothing about
        // the token and costs only one verification.
        let public_key = self.lock().token_key(token)?;
        if !statement()?.is_signed(&public_key, &request.signature) {
            return Err(AdmissionError::Signature);
        }
        Ok(token)
    }

    /// Issues a new certificate for a member's existing key.
    ///
    /// # Errors
    /// [`AdmissionError`]: the request is for a different key, or the node is no longer a member.
    pub fn renew(
        &self,
        node: NodeKeyId,
        csr: &[u8],
    ) -> Result<CertificateDer<'static>, AdmissionError> {
        let (key, _) = Authority::parse_csr(csr)?;
        if key != node {
            return Err(AdmissionError::Request(
                "it is for another key than the connection's".to_owned(),
            ));
        }
        let now = unix_now();
        let certificate = self.authority.certify_node(csr, now, self.cert_lifetime)?;
        self.update_registry(|registry| registry.renew(now, node, self.cert_lifetime_s()))?;
        Ok(certificate)
    }

    /// Returns a node's record if the node is currently a member.
    ///
    /// # Errors
    /// [`AdmissionError::NotMember`], [`AdmissionError::Evicted`].
    pub fn member(&self, node: NodeKeyId) -> Result<Member, AdmissionError> {
        self.lock().member(node).cloned()
    }

    /// Evicts a node permanently.
    ///
    /// # Errors
    /// [`AdmissionError::NoSuch`] if the node is unknown; [`AdmissionError::Storage`] if the state
    /// cannot be persisted.
    pub fn evict(&self, node: NodeKeyId, reason: &str) -> Result<(), AdmissionError> {
        self.update_registry(|registry| registry.evict(node, reason))
    }

    /// Creates an administrator credential for the coordinators at `addresses`.
    ///
    /// # Errors
    /// [`AdmissionError`]: the certificate cannot be issued, or the state cannot be persisted.
    pub fn new_admin(&self, addresses: Vec<String>) -> Result<Credential, AdmissionError> {
        self.add_admin(self.authority.certify_admin(addresses)?)
    }

    /// Like [`Self::new_admin`], for a cluster that lives in the process that uses the credential. It
    /// does not expire while that runs.
    ///
    /// # Errors
    /// As [`Self::new_admin`].
    pub fn own_admin(&self, addresses: Vec<String>) -> Result<Credential, AdmissionError> {
        let lifetime_s = 20 * ADMIN_CERT_LIFETIME_S;
        self.add_admin(self.authority.certify_admin_for(addresses, lifetime_s)?)
    }

    fn add_admin(&self, admin: Credential) -> Result<Credential, AdmissionError> {
        self.update_registry(|registry| {
            registry.add_admin(admin.id());
            Ok(())
        })?;
        Ok(admin)
    }

    /// Issues an administrator certificate for the key in `csr`, at the request of `requester`, who
    /// must still be an administrator.
    ///
    /// # Errors
    /// [`AdmissionError`]: the certificate request is invalid, `requester` was revoked in the meantime, or the state cannot be persisted.
    pub fn enrol_admin(
        &self,
        requester: NodeKeyId,
        csr: &[u8],
    ) -> Result<(NodeKeyId, CertificateDer<'static>), AdmissionError> {
        let (admin, _) = Authority::parse_csr(csr)?;
        // The certificate has the same form as a client's.
        let certificate = self.authority.certify_node(
            csr,
            unix_now(),
            Duration::from_secs(ADMIN_CERT_LIFETIME_S),
        )?;
        self.update_registry(|registry| {
            // Changes are serialised, so this one may run after a change that revoked `requester`.
            if !registry.is_admin(requester) {
                return Err(AdmissionError::NotAdmin);
            }
            registry.add_admin(admin);
            Ok(())
        })?;
        Ok((admin, certificate))
    }

    /// Revokes every administrator except `key`.
    ///
    /// # Errors
    /// [`AdmissionError::NoSuch`] if `key` is not an administrator's; [`AdmissionError::Storage`]
    /// if the state cannot be persisted.
    pub fn revoke_other_admins(&self, key: NodeKeyId) -> Result<(), AdmissionError> {
        self.update_registry(|registry| registry.revoke_other_admins(key))
    }

    /// Returns whether `key` belongs to an administrator.
    #[must_use]
    pub fn is_admin(&self, key: NodeKeyId) -> bool {
        self.lock().is_admin(key)
    }

    /// Issues a client certificate for the key in `csr`, valid for `ttl`.
    ///
    /// # Errors
    /// [`AdmissionError`]: the certificate request is invalid, `ttl` is too long, there are too many clients, or the state cannot be persisted.
    pub fn new_client(
        &self,
        name: &str,
        csr: &[u8],
        ttl: Duration,
    ) -> Result<(NodeKeyId, CertificateDer<'static>), AdmissionError> {
        if ttl > MAX_CLIENT_CERT_LIFETIME {
            return Err(AdmissionError::LongClient(ttl.as_secs()));
        }
        let (client, _) = Authority::parse_csr(csr)?;
        let now = unix_now();
        // Like a node's, the certificate only proves identity. The registry decides what its key
        // may do.
        let certificate = self.authority.certify_node(csr, now, ttl)?;
        self.update_registry(|registry| registry.add_client(now, client, name, ttl.as_secs()))?;
        Ok((client, certificate))
    }

    /// Issues a later certificate for the key of a valid client. Returns it with the seconds for which
    /// it is valid.
    ///
    /// # Errors
    /// [`AdmissionError`]: the request is invalid, its key is no valid client's, or the state cannot be
    /// persisted.
    pub fn renew_client(
        &self,
        csr: &[u8],
    ) -> Result<(CertificateDer<'static>, u64), AdmissionError> {
        let (client, _) = Authority::parse_csr(csr)?;
        let now = unix_now();
        let valid_s = self.update_registry(|registry| registry.renew_client(now, client))? - now;
        let lifetime = Duration::from_secs(valid_s);
        Ok((self.authority.certify_node(csr, now, lifetime)?, valid_s))
    }

    /// Revokes a client, so that it can submit no more jobs.
    ///
    /// # Errors
    /// [`AdmissionError::NoSuch`] if the client is unknown; [`AdmissionError::Storage`] if the
    /// state cannot be persisted.
    pub fn revoke_client(&self, id: NodeKeyId) -> Result<(), AdmissionError> {
        self.update_registry(|registry| registry.revoke_client(id))
    }

    /// Checks that the holder of `key` may submit jobs.
    ///
    /// # Errors
    /// [`AdmissionError::NotClient`], [`AdmissionError::ClientRevoked`].
    pub fn authorise_client(&self, key: NodeKeyId) -> Result<(), AdmissionError> {
        self.lock().authorise_client(key)
    }

    /// Whether `key` belongs to an administrator, client or node that is not revoked, evicted or
    /// expired.
    #[must_use]
    pub fn is_current(&self, key: NodeKeyId) -> bool {
        self.lock().is_current(unix_now(), key)
    }

    /// Returns at most `limit` clients whose id is greater than `id`.
    #[must_use]
    pub fn clients_after(&self, id: NodeKeyId, limit: usize) -> Vec<ClientRecord> {
        self.lock().clients_after(id).take(limit).cloned().collect()
    }

    /// Returns at most `limit` tokens whose id is greater than `id`.
    #[must_use]
    pub fn tokens_after(&self, id: TokenId, limit: usize) -> Vec<TokenRecord> {
        self.lock().tokens_after(id).take(limit).cloned().collect()
    }

    /// Returns at most `limit` members whose id is greater than `id`, including evicted members.
    #[must_use]
    pub fn members_after(&self, id: NodeKeyId, limit: usize) -> Vec<Member> {
        self.lock().members_after(id).take(limit).cloned().collect()
    }
}
