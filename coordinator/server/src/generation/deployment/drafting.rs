//! Lets a deployment draft tokens for another model. A draft is a short completion, whose sequence
//! is retained so that the next draft reuses its KV cache.

use super::Deployment;
use crate::generation::drafts::{Draft, DraftRequest};
use crate::generation::host::Hosts;

impl Deployment {
    pub(in crate::generation) fn take_draft_requests(
        &mut self,
    ) -> impl Iterator<Item = DraftRequest> {
        self.replicas
            .iter_mut()
            .flat_map(|replica| replica.draft_requests.drain(..))
    }

    pub(in crate::generation) fn receive_drafts(&mut self, drafts: &[Draft]) {
        for replica in &mut self.replicas {
            drafts.iter().for_each(|draft| replica.receive_draft(draft));
        }
    }

    /// Returns whether the draft has started. It never waits for weights, memory or other prompts.
    pub(in crate::generation) fn start_draft(
        &mut self,
        request: DraftRequest,
        hosts: &Hosts,
    ) -> bool {
        self.layout.make_resident();
        let DraftRequest {
            sequence,
            account,
            prompt,
            ..
        } = request;
        if !self.waiting.is_empty() || self.shape.check(&prompt).is_err() {
            return false;
        }
        let earlier = self
            .draft_sequences
            .get(&sequence)
            .copied()
            .filter(|own| self.retained_at.contains_key(own) && !self.is_exporting(*own));
        let own = if let Some(own) = earlier
            && let Some(replica) = self.replica_of(own)
        {
            if !self.make_room(replica, self.shape.memory_rows(&prompt), earlier, hosts) {
                return false;
            }
            self.retained_at.remove(&own);
            self.replicas[replica].resume(own, prompt);
            own
        } else {
            let ranked = self.rank_replicas(account.owner, &prompt, None, hosts);
            let Some(replica) = self.find_room(&ranked, account.owner, &prompt, hosts) else {
                return false;
            };
            self.replicas[replica].start_draft(account, prompt)
        };
        self.draft_sequences.insert(sequence, own);
        self.running_drafts.insert(
            own,
            Draft {
                sequence,
                tokens: Vec::new(),
            },
        );
        true
    }

    /// Records a generated token, if its sequence is a draft.
    pub(super) fn extend_draft(&mut self, sequence: u64, id: u32, is_last: bool) {
        if let Some(draft) = self.running_drafts.get_mut(&sequence) {
            draft.tokens.push(id);
        }
        if is_last {
            self.finished_drafts
                .extend(self.running_drafts.remove(&sequence));
        }
    }
}
