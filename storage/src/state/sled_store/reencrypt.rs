//! Re-encrypts rows that use older storage keys, a few pages at a time.

use super::{
    SledStore,
    commit::{CommitState, ReencryptPass},
    page_reader::PageReader,
    page_writer::PageWriter,
};
use crate::{
    Error,
    encryption::{EncryptedStore, Encryptor, ReencryptProgress},
};

/// Maximum number of rows that one re-encryption step examines. A step also ends after reading
/// `MAX_STEP_BYTES` bytes. With these limits, a step blocks checkpoints for only a few
/// milliseconds.
const MAX_STEP_ROWS: usize = 512;
const MAX_STEP_BYTES: usize = 2 * 1024 * 1024;

/// Result of one re-encryption step. Each step rewrites a few pages of rows with a newer storage
/// key.
struct StepOutcome {
    rewritten_bytes: u64,
    is_at_end: bool,
}

impl EncryptedStore for SledStore {
    /// Re-encrypts the next few pages of rows whose key is older than `target_key_id`. The database
    /// is synced only after the last page. A crash may undo earlier steps, which is safe because
    /// the old keys still exist.
    fn reencrypt(&self, target_key_id: u32) -> Result<ReencryptProgress, Error> {
        let mut writer = self.writer.lock();
        if self.has_failed() {
            return Err(Error::FailSafe);
        }
        if writer.reencryption.min_key_id >= target_key_id {
            return Ok(ReencryptProgress::Done);
        }
        if writer.reencryption.target_key_id != target_key_id {
            writer.reencryption =
                ReencryptPass { target_key_id, last_page_key: None, ..writer.reencryption };
        }
        let encryptor = self.keys.encryptor();
        let outcome = self
            .reencrypt_step(&mut writer, &encryptor)
            .inspect_err(|error| self.enter_fail_safe(error))?;
        if !outcome.is_at_end {
            return Ok(ReencryptProgress::Reencrypted(outcome.rewritten_bytes));
        }
        writer.reencryption =
            ReencryptPass { min_key_id: target_key_id, ..ReencryptPass::default() };
        Ok(if outcome.rewritten_bytes > 0 {
            ReencryptProgress::Reencrypted(outcome.rewritten_bytes)
        } else {
            ReencryptProgress::Done
        })
    }
}

impl SledStore {
    fn reencrypt_step(
        &self,
        writer: &mut CommitState,
        encryptor: &Encryptor,
    ) -> Result<StepOutcome, Error> {
        let mut page_writer = PageWriter::new(self, &mut writer.files, encryptor);
        let outcome = self.reencrypt_next_pages(&mut writer.reencryption, &mut page_writer)?;
        let pages = page_writer.finish()?;
        if !pages.is_empty() {
            self.put_pages_unjournaled(writer, &pages)?;
        }
        if outcome.is_at_end {
            let sequence = writer.sequence;
            self.sync_database(writer, sequence)?;
        }
        Ok(outcome)
    }

    /// Examines the next few pages of rows. Re-encrypts each page that uses an old storage key, or
    /// that has large values that use an old key.
    fn reencrypt_next_pages(
        &self,
        progress: &mut ReencryptPass,
        page_writer: &mut PageWriter<'_>,
    ) -> Result<StepOutcome, Error> {
        let reader = PageReader::new(self);
        let mut outcome = StepOutcome { rewritten_bytes: 0, is_at_end: false };
        let (mut rows, mut bytes) = (0, 0);
        while rows < MAX_STEP_ROWS && bytes < MAX_STEP_BYTES {
            let next = self.with_index(|db| db.page_after(progress.last_page_key.as_deref()))?;
            let Some(entry) = next else {
                outcome.is_at_end = true;
                break;
            };
            progress.last_page_key = Some(entry.0.to_vec());
            // Skip a corrupt page, so that it cannot prevent old storage keys from being destroyed.
            // A later read of the page reports the corruption.
            let Ok(Some(loaded)) = reader.load_page(entry) else { continue };
            let stats = page_writer.reencrypt(&loaded, progress.target_key_id)?;
            rows += loaded.page.rows().count();
            bytes += stats.read_bytes;
            outcome.rewritten_bytes += stats.rewritten_bytes;
        }
        Ok(outcome)
    }
}
