//! Has a cluster compress or wrap a proof, as a job.

use super::{CompressOptions, Credential};
use crate::cluster::blocking::Runtime;
use crate::cluster::credentials::ADMIN_FILE;
use crate::cluster::submit::JobClient;
use crate::cluster::task_job::{Session, cluster_failure};
use crate::error::{ClusterError, Error};
use crate::host::Host;
use crate::models::home::HomeFolder;
use crate::register::on_cluster::{DEFAULT_TIMEOUT, admin_dialer};
use obelysk_net::service::task_jobs::{Accepted, Compression, Outcome, Request};
use obelysk_net::service::{Dialer, jobs};

/// A cluster, as one credential reaches it.
pub(super) struct Cluster<'a> {
    host: &'a dyn Host,
    runtime: Runtime,
    dialer: Dialer,
    request: Compression,
}

impl<'a> Cluster<'a> {
    /// Returns the cluster that the options name, if they name one.
    pub(crate) fn of(
        host: &'a dyn Host,
        home: Option<&HomeFolder>,
        options: &CompressOptions,
    ) -> Result<Option<Self>, Error> {
        let Some(address) = &options.coordinator else {
            return Ok(None);
        };
        let home = home.ok_or(Error::NoHome)?;
        let has_admin = || home.root().join("coordinator").join(ADMIN_FILE).exists();
        let dialer = match &options.credential {
            Credential::Client(file) => JobClient::new(home, address, file.as_deref())?.dialer(),
            Credential::Admin(None) if !has_admin() => {
                JobClient::new(home, address, None)?.dialer()
            }
            Credential::Admin(file) => admin_dialer(home, address, file.as_deref())?,
        };
        Ok(Some(Self {
            host,
            runtime: Runtime::new()?,
            dialer,
            request: Compression {
                on_behalf_of: options.on_behalf_of,
                ..Compression::default()
            },
        }))
    }

    fn open(&self, spec: Vec<u8>, is_detached: bool) -> Result<(Session<'_>, Accepted), Error> {
        let opening = Request::Compress(Compression {
            is_detached,
            ..self.request.clone()
        });
        let dialer = self.dialer.clone();
        Session::open(
            self.host,
            &self.runtime,
            dialer,
            opening,
            spec,
            DEFAULT_TIMEOUT,
        )
    }

    /// Opens or joins a job, and returns once it is durable.
    pub(crate) fn detach(&self, spec: Vec<u8>) -> Result<Accepted, Error> {
        Ok(self.open(spec, true)?.1)
    }

    /// Opens or joins a job, and returns its result, which the caller must verify.
    pub(crate) fn run(&self, label: &'static str, spec: Vec<u8>) -> Result<Vec<u8>, Error> {
        let (mut session, accepted) = self.open(spec, false)?;
        session.watch_for_interruption();
        let job = accepted.job.to_string();
        self.host.note(&match accepted.is_joined {
            true => format!("joined job {job}, which was submitted earlier with the same input"),
            false => format!("job {job} accepted"),
        });
        let bar = self.host.bar(1, label);
        let outcome = loop {
            match session.poll() {
                Ok(progress) => {
                    bar.set_length(progress.steps.max(1) as u64);
                    bar.set_position(progress.decided as u64);
                    if let Some(outcome) = progress.outcome {
                        break Ok(outcome);
                    }
                }
                Err(error) => break Err(error),
            }
        };
        bar.finish();
        drop(session);
        let mut dialer = self.dialer.clone();
        match outcome {
            Ok(Outcome::Done { .. }) => {
                let fetched = self.runtime.block_on(jobs::fetch(&mut dialer, &job));
                Ok(fetched.map_err(ClusterError::from)?.1)
            }
            Ok(Outcome::Refused(reason) | Outcome::Failed(reason)) => Err(cluster_failure(reason)),
            Err(error) => {
                // A job that this command has only joined is another's to cancel.
                if matches!(error, Error::Cluster(ClusterError::Interrupted)) && !accepted.is_joined
                {
                    let _ = self.runtime.block_on(jobs::cancel(&mut dialer, &job));
                }
                Err(error)
            }
        }
    }
}
