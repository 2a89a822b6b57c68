//! Copies audit reports from their output folder to the stores given with `--store`. The stores are
//! tried in order, and the first available store receives all files of a report.
//!
//! Nothing is sent to a store that the user did not name. If a store rejects its credentials, the
//! later stores are not tried, because a wrong key is no reason to send prompts and answers
//! elsewhere. A file counts as stored only after the store has confirmed it.

mod arweave;
mod backend;
pub(super) mod bucket;
mod client;
mod credentials;
mod data_item;
mod folder;
mod forward;
mod ipfs;
mod local_file;
mod marketplace;
mod relay;
mod size;
mod spec;
mod storage_manifest;
mod store_url;
mod web;

use super::args::{Privacy, StoreArgs};
use crate::cli::common::exit::{Code, Failure};
use crate::cli::common::output::Out;
use crate::cli::tools::secrets::loaded::variable;
use arweave::ArweaveStore;
use backend::{ReportUpload, Store, StoreError};
use credentials::Credentials;
pub(crate) use credentials::{IRYS_KEY_VARIABLE, MARKETPLACE_KEY_VARIABLE};
pub(crate) use forward::open_forwarder;
use marketplace::{MARKETPLACE_URL_VARIABLE, MarketplaceStore};
pub(crate) use relay::ClusterSelection;
use relay::RelayStore;
use serde::{Deserialize, Serialize};
pub(crate) use size::{ReportSize, estimate_proof_bytes};
use spec::StoreSpec;
use std::path::{Path, PathBuf};
pub(crate) use storage_manifest::{FILE, StorageManifest, sha256};

/// The configured stores, in the order in which they are tried.
pub(crate) struct Stores {
    stores: Vec<Box<dyn Store>>,
    is_private: bool,
    /// Warnings about credentials, shown before the first upload.
    warnings: Vec<String>,
}

/// Tells the user where a stored report is.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Uploaded {
    /// The store's label.
    store: String,
    /// The location of `report.json`, unless it may contain a secret.
    report: Option<String>,
    /// The page that lists the user's reports, if the store has one.
    page: Option<String>,
    /// The file with the key that decrypts a private report, unless it has other recipients.
    pub key_file: Option<PathBuf>,
}

impl Uploaded {
    /// Prints the locations of the report, its page and its key.
    pub(crate) fn print(&self, out: &Out) {
        out.field("stored at", self.report.as_ref().unwrap_or(&self.store));
        if let Some(page) = &self.page {
            let hint = if self.store == relay::LABEL {
                " (`obelysk relay link` prints a link that signs you in)"
            } else {
                ""
            };
            out.field("page", format_args!("{page}{hint}"));
        }
        if let Some(key_file) = &self.key_file {
            out.field(
                "decrypt with",
                format_args!("{} (keep a copy of this key)", key_file.display()),
            );
        }
    }
}

impl Stores {
    /// Parses the stores and reads their credentials, so that mistakes are found before hours are
    /// spent on the report. Contacts no store.
    ///
    /// # Errors
    /// A store is invalid, its credentials are missing, or it is public and permanent while the
    /// report is unencrypted and `--permanent` was not given.
    pub(crate) fn open(
        args: &StoreArgs,
        has_recipients: bool,
        cluster: &ClusterSelection,
    ) -> Result<Self, Failure> {
        let parse = |(index, text): (usize, &String)| {
            // An invalid value may contain a secret, so the message identifies it by its position.
            StoreSpec::parse(text).map_err(|reason| {
                Failure::input(format!("--store, number {}: {reason}", index + 1))
            })
        };
        let specs = args.store.iter().enumerate().map(parse);
        let specs = specs.collect::<Result<Vec<_>, _>>()?;
        let is_private = match args.privacy {
            Some(privacy) => privacy == Privacy::Private,
            None => specs.iter().any(StoreSpec::is_private_by_default),
        };
        let mut web_urls = Vec::new();
        let mut arweave_urls = Vec::new();
        for spec in &specs {
            match spec {
                StoreSpec::Web(url) | StoreSpec::Ipfs(url) => web_urls.push(url),
                StoreSpec::Arweave(url) => arweave_urls.push(url),
                _ => {}
            }
        }
        let mut opener = StoreOpener {
            credentials: Credentials::new(&web_urls, &arweave_urls)?,
            cluster,
            // `for_ever` is the `--permanent` flag.
            may_publish: is_private || has_recipients || args.for_ever,
            allows_permanent: args.for_ever,
            stores: Vec::new(),
        };
        specs.into_iter().try_for_each(|spec| opener.add(spec))?;
        let mut stores = opener.stores.iter();
        let public_store = stores.find(|store| store.is_public_and_permanent());
        if let Some(store) = public_store.filter(|_| !opener.may_publish) {
            return Err(Failure::input(format!(
                "{} {PUBLIC_STORE_MESSAGE}",
                store.label()
            )));
        }
        Ok(Self {
            stores: opener.stores,
            is_private,
            warnings: opener.credentials.warnings,
        })
    }

    /// Returns whether no store is configured.
    pub(crate) fn is_empty(&self) -> bool {
        self.stores.is_empty()
    }

    /// Returns whether every file must be encrypted before it is uploaded.
    pub(crate) const fn is_private(&self) -> bool {
        self.is_private
    }

    /// Asks the stores, in order, whether they can take a report of about this size. A store that
    /// cannot be reached passes, because it may be back when the report is ready.
    ///
    /// # Errors
    /// A store rejects its credentials, or no store has the space, quota or funds.
    pub(crate) fn check_capacity(&self, out: &Out, size: ReportSize) -> Result<(), Failure> {
        let mut reasons = Vec::new();
        for store in &self.stores {
            let label = store.label();
            match store.check_capacity(size) {
                Ok(()) => return Ok(()),
                Err(StoreError::Unavailable(reason)) => {
                    out.note(&format!(
                        "{label} {reason}; it is tried again when the report is ready"
                    ));
                    return Ok(());
                }
                Err(StoreError::NoCapacity(reason)) => reasons.push(format!("{label} {reason}")),
                Err(error) => return Err(Failure::input(format!("{label} {error}"))),
            }
        }
        if reasons.is_empty() {
            return Ok(());
        }
        self.warnings.iter().for_each(|warning| out.note(warning));
        Err(Failure::input(format!(
            "no store can take the report: {}",
            reasons.join("; ")
        )))
    }

    /// Uploads all files of the report in `folder` to one store, and records their locations in
    /// `stored.json`. Stores that list reports are told the `model`, unless the report is private.
    ///
    /// # Errors
    /// No store is available, or a store has a problem that the user must fix first. Calling this
    /// again resumes the upload.
    pub(crate) fn upload(
        &self,
        out: &Out,
        folder: &Path,
        manifest: &mut StorageManifest,
        model: &str,
    ) -> Result<Uploaded, Failure> {
        manifest.write(folder)?;
        let mut stores = self.stores.iter();
        if let Some(store) = stores.find(|store| manifest.is_complete_at(store.name())) {
            return Ok(describe_upload(&**store, manifest));
        }
        self.warnings.iter().for_each(|warning| out.note(warning));
        let failure = |code, text: String| Failure {
            code,
            error: anyhow::anyhow!(
                "{text}. The complete report is in {}; run the same command again to resume the \
                 upload",
                folder.display()
            ),
        };
        let mut reasons = Vec::new();
        for store in &self.stores {
            let label = store.label();
            let fatal =
                |reason: String| format!("{label} {reason}. The remaining stores were not tried");
            manifest.select_store(store.name());
            let mut report = ReportUpload {
                folder,
                manifest,
                model: (!self.is_private).then_some(model),
            };
            match store.upload(&mut report) {
                Ok(()) => return Ok(describe_upload(&**store, manifest)),
                Err(StoreError::Unavailable(reason) | StoreError::NoCapacity(reason)) => {
                    out.note(&format!("{label} {reason}"));
                    reasons.push(format!("{label} {reason}"));
                }
                Err(StoreError::Refused(reason)) => {
                    return Err(failure(Code::Input, fatal(reason)));
                }
                Err(StoreError::Mismatch(reason)) => {
                    return Err(failure(Code::Cluster, fatal(reason)));
                }
                Err(StoreError::Local(reason)) => return Err(Failure::input(reason)),
            }
        }
        let text = format!("no store accepted the report: {}", reasons.join("; "));
        Err(failure(Code::Cluster, text))
    }
}

/// The reason why an unencrypted report is not uploaded. It follows the store's label.
const PUBLIC_STORE_MESSAGE: &str = "is public, and uploads cannot be deleted: choose --privacy \
                                    private, encrypt the report with --recipient, or give \
                                    --permanent";

fn describe_upload(store: &dyn Store, manifest: &StorageManifest) -> Uploaded {
    // The report is the last of its files.
    let report = manifest.files.last().and_then(|file| file.address.clone());
    Uploaded {
        store: store.label(),
        report: report.filter(|_| !store.has_secret_locations()),
        page: manifest
            .page
            .clone()
            .filter(|_| !store.has_secret_locations()),
        key_file: None,
    }
}

/// Turns the values of `--store` into stores.
struct StoreOpener<'a> {
    credentials: Credentials,
    cluster: &'a ClusterSelection,
    /// Whether the report may go to a public, permanent network.
    may_publish: bool,
    /// The `--permanent` flag.
    allows_permanent: bool,
    stores: Vec<Box<dyn Store>>,
}

impl StoreOpener<'_> {
    fn add(&mut self, spec: StoreSpec) -> Result<(), Failure> {
        let store: Box<dyn Store> = match spec {
            StoreSpec::Auto => return self.add_configured_stores(),
            StoreSpec::Folder(path) => Box::new(folder::FolderStore::new(Path::new(&path))?),
            StoreSpec::Bucket(address) => Box::new(bucket::BucketStore::new(&address)?),
            StoreSpec::Web(url) => {
                let token = self.credentials.bearer_token(&url)?;
                Box::new(web::WebStore::new(url, token))
            }
            StoreSpec::Ipfs(url) => {
                let token = self.credentials.bearer_token(&url)?;
                Box::new(ipfs::IpfsStore::new(url, token))
            }
            StoreSpec::Arweave(url) => {
                let key = self.credentials.signing_key(&url)?;
                Box::new(ArweaveStore::turbo(url, key)?)
            }
            StoreSpec::Irys(url) => Box::new(ArweaveStore::irys(url)?),
            StoreSpec::Marketplace => Box::new(MarketplaceStore::new(
                self.credentials.marketplace_key()?,
                self.may_publish,
                self.allows_permanent,
            )?),
            StoreSpec::Relay => Box::new(RelayStore::new(self.cluster, self.allows_permanent)?),
        };
        self.stores.push(store);
        Ok(())
    }

    /// Adds the stores that `auto` stands for.
    fn add_configured_stores(&mut self) -> Result<(), Failure> {
        if variable(IRYS_KEY_VARIABLE).is_some() {
            self.add(StoreSpec::Irys(None))?;
        }
        match (
            variable(MARKETPLACE_URL_VARIABLE),
            variable(MARKETPLACE_KEY_VARIABLE),
        ) {
            (Some(_), Some(_)) => self.add(StoreSpec::Marketplace)?,
            (None, None) => {}
            _ => self.credentials.warnings.push(format!(
                "no marketplace is used, because only one of {MARKETPLACE_URL_VARIABLE} and \
                 {MARKETPLACE_KEY_VARIABLE} is set"
            )),
        }
        self.add(StoreSpec::Relay)
    }
}
