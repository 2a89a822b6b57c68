//! Gives the nodes of one process what they share: the downloaded models, the cached states between
//! layer groups, and their GPUs for generation.

use std::sync::{Arc, Mutex};

use crate::config::NodeSettings;
use crate::model_cache::{ModelCache, ModelStorage};
use crate::stages::{StageHost, StageNode};
use crate::worker::Activity;
use crate::worker::cache::BlobCache;
use obelysk_net::error::NodeError;

/// One node's settings, and its access to what the nodes of its process share.
pub struct ProcessMember {
    pub(crate) config: NodeSettings,
    /// `None` for a node that downloads no models.
    pub(crate) storage: Option<Arc<dyn ModelStorage>>,
    pub(crate) model_cache: Option<Arc<ModelCache>>,
    pub(crate) blob_cache: Arc<Mutex<BlobCache>>,
    /// `None` for a node that takes no part in generation.
    pub(crate) stages: Option<StageNode>,
    /// A process is idle only if all its nodes are, because each lends its GPUs to the others.
    pub(crate) activity: Activity,
}

impl ProcessMember {
    /// Opens the caches for nodes with these settings. `storages` is empty, or has one entry for
    /// each node, all with the same folder and limit. The nodes have the `local_models` already.
    /// Blocking.
    ///
    /// # Errors
    /// [`NodeError`] if a setting is invalid, or the model cache cannot be opened.
    pub fn open_all(
        configs: Vec<NodeSettings>,
        storages: Vec<Arc<dyn ModelStorage>>,
        local_models: &[[u8; 32]],
        stages: Option<StageHost>,
    ) -> Result<Vec<Self>, NodeError> {
        configs.iter().try_for_each(NodeSettings::validate)?;
        let mut model_caches = ModelCache::open_shared(storages.clone(), local_models)?.into_iter();
        let mut storages = storages.into_iter();
        let cache_bytes = configs.iter().map(|config| config.cache_bytes);
        let blob_cache = BlobCache::new(cache_bytes.fold(0, u64::saturating_add));
        let blob_cache = Arc::new(Mutex::new(blob_cache));
        let stages = stages.map(Arc::new);
        let activity = Activity::new();
        let member = |(index, config): (usize, NodeSettings)| Self {
            storage: storages.next(),
            model_cache: model_caches.next(),
            blob_cache: blob_cache.clone(),
            stages: (stages.clone()).map(|host| StageNode::new(host, index, config.name.clone())),
            activity: activity.clone(),
            config,
        };
        Ok(configs.into_iter().enumerate().map(member).collect())
    }

    /// Returns the node's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.config.name
    }
}
