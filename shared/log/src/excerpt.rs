//! Some entries of a segment as a segment of their own, for a copy of the log whose segments end elsewhere.

use std::ops::Range;

use maniac_base::Version;

use crate::entry::Defect;
use crate::error::LogError;
use crate::log::Log;
use crate::new_segment::fresh_seal;
use crate::seal::SealedPlace;
use crate::segment::{Segment, header, log_dir};

impl Log {
    /// The file of a segment with the entries at these offsets of another one. They are visible, and at least one.
    pub fn excerpt(&self, segment: Version, offsets: Range<u64>) -> Result<Vec<u8>, LogError> {
        let old = Segment::open(&*self.disk, &self.path, segment, false, self.data_keys())?;
        let oldest = old.entry(offsets.start)?.header;
        let (first, created_ms) = (oldest.version, oldest.time_ms);
        let sealed = self.data_keys().map(|keys| fresh_seal(&*self.disk, &log_dir(&self.path), keys)).transpose()?;
        let key = sealed.as_ref().map(|(key, salt, _)| (key.number(), *salt));
        let (mut file, mut offset) = (header(self.id, first, created_ms, key).to_vec(), offsets.start);
        while offset < offsets.end {
            let (entry, failed) = (old.entry(offset)?, |defect: Defect| defect.at(old.path(), offset));
            match sealed.as_ref().zip(self.nonce_for(&entry.header)?) {
                // A sealed entry is bound to its place.
                Some(((.., seal), nonce)) => {
                    let place = SealedPlace { seal, first, created_ms, offset: file.len() as u64 };
                    entry.reseal(place, nonce, &failed, &mut |bytes| {
                        file.extend_from_slice(bytes);
                        Ok(())
                    })?;
                }
                None => {
                    entry.check_all().map_err(failed)?;
                    file.extend_from_slice(entry.bytes());
                }
            }
            offset += entry.header.length;
        }
        Ok(file)
    }
}
