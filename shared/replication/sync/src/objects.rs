//! Transfers the pages of a commit or a snapshot, as a series of objects.

use std::borrow::Cow;
use std::cell::Cell;

use maniac_base::{Kind, PageNo, PageSource};
use maniac_crypto::{KeyId, MasterKey, fresh_nonce};
use maniac_remote::{RemoteError, ShouldContinue};
use maniac_store::{Snapshot, Store, Transaction};

use crate::error::{Result, SyncError};
use crate::format::{HEADER, Header, PART_BYTES, Pages, Position};
use crate::location::OriginLocation;
use crate::tracking::label;

/// Receives the completed and the total bytes of a large commit.
pub type Progress<'a> = &'a dyn Fn(u64, u64);

/// Encodes, uploads and downloads the objects of one origin.
pub(crate) struct Objects<'a> {
    pub location: OriginLocation,
    pub key: Option<MasterKey>,
    pub should_continue: ShouldContinue<'a>,
    pub progress: Progress<'a>,
    /// The size of all transferred objects.
    pub bytes: Cell<u64>,
}

impl Objects<'_> {
    /// Returns the header of the first object of a commit.
    pub(crate) fn header(&self, content: &Snapshot, position: Position, parent_id: u64) -> Header {
        let page_size = content.page_size() as u32;
        let page_count = content.page_count();
        let key_id = self.key.as_ref().map_or(0, |key| key.id().0);
        Header {
            is_snapshot: false,
            position,
            parent_id,
            key_id,
            page_size,
            page_count,
            part: 0,
        }
    }

    /// Uploads all but the last part of the difference from `base`, and returns that one. Its
    /// header is left in `header`.
    pub(crate) fn upload_parts(
        &self,
        base: Option<&Snapshot>,
        content: &Snapshot,
        header: &mut Header,
    ) -> Result<Vec<u8>> {
        let last = self.encode(base, content, header, &mut |header, object| {
            self.count(&object);
            let name = header.part_name(header.part);
            self.location
                .bucket
                .put(&name, object, self.should_continue)?;
            Ok(())
        })?;
        self.count(&last);
        Ok(last)
    }

    /// Returns the size that all pages of `content` would have as objects.
    pub(crate) fn measure(&self, content: &Snapshot, mut header: Header) -> Result<u64> {
        let mut bytes = 0;
        let last = self.encode(None, content, &mut header, &mut |_, object| {
            bytes += object.len();
            if (self.should_continue)() {
                Ok(())
            } else {
                Err(RemoteError::Interrupted {
                    what: "compacting the origin",
                }
                .into())
            }
        })?;
        Ok((bytes + last.len()) as u64)
    }

    /// Encodes the difference from `base` as objects. Passes each full part to `take_part`, and
    /// returns the last one.
    fn encode(
        &self,
        base: Option<&Snapshot>,
        content: &Snapshot,
        header: &mut Header,
        take_part: &mut dyn FnMut(&Header, Vec<u8>) -> Result<()>,
    ) -> Result<Vec<u8>> {
        let encode_part = |header: &Header, pages: Pages| -> Result<Vec<u8>> {
            let store = content.store();
            let nonce = fresh_nonce(
                random(store)?,
                store.disk().monotonic_ns(),
                &label(header.position),
            );
            Ok(pages.encode(header, self.key.as_ref().map(|key| (key, nonce))))
        };
        let numbers = match base {
            Some(base) => base.differing_pages(content)?,
            None => (1..=content.page_count()).map(PageNo).collect(),
        };

        let mut pages = Pages::default();
        let page_size = u64::from(header.page_size);
        for (done, no) in numbers.iter().enumerate() {
            let old = base_page(base, *no)?;
            let new = content.page(*no)?;
            if old != new {
                pages.push(*no, &old, &new);
            }
            if pages.byte_count() >= PART_BYTES {
                take_part(header, encode_part(header, std::mem::take(&mut pages))?)?;
                header.part += 1;
                // Release the memory of the pages that this part has mapped.
                content.release();
                (self.progress)(done as u64 * page_size, numbers.len() as u64 * page_size);
            }
        }
        encode_part(header, pages)
    }

    /// Applies the object `name`, which has `header`, and its earlier parts to `base`.
    pub(crate) fn download(
        &self,
        base: &Snapshot,
        name: &str,
        object: &[u8],
        header: &Header,
    ) -> Result<Transaction> {
        let mut transaction = Transaction::new(base.clone());
        for part in 0..header.part {
            let name = header.part_name(part);
            let object = self.location.bucket.get(&name, self.should_continue)?;
            let (object, _) =
                object.ok_or_else(|| self.location.bucket.corrupt(&name, "it is missing"))?;
            self.write_pages(
                &mut transaction,
                &name,
                &object,
                &Header { part, ..*header },
            )?;
            (self.progress)(
                u64::from(part + 1) * PART_BYTES as u64,
                u64::from(header.part + 1) * PART_BYTES as u64,
            );
        }
        self.write_pages(&mut transaction, name, object, header)?;
        transaction.truncate(header.page_count);
        Ok(transaction)
    }

    /// Verifies one object, and writes its pages to `transaction`.
    fn write_pages(
        &self,
        transaction: &mut Transaction,
        name: &str,
        object: &[u8],
        expected: &Header,
    ) -> Result<()> {
        let bucket = &self.location.bucket;
        let unreadable = |why| bucket.unreadable(name, why);
        if Header::verify(object).map_err(unreadable)? != *expected {
            return Err(bucket.corrupt(name, "it belongs to another commit").into());
        }

        let base = transaction.base().clone();
        let pages = Pages::decode(object, self.key.as_ref()).map_err(unreadable)?;
        for change in pages.iter(expected.page_size) {
            let no = change.page_no();
            let old = base_page(Some(&base), no)?;
            // `apply` returns `None` if `old` is not the page from which the change was made.
            match change.apply(&old) {
                Some(page) if (1..=expected.page_count).contains(&no.0) => {
                    transaction.write(no, &page)?
                }
                _ => {
                    return Err(bucket
                        .corrupt(name, "a page does not fit the tracking branch")
                        .into());
                }
            }
        }
        self.count(object);
        Ok(())
    }

    fn count(&self, object: &[u8]) {
        self.bytes.update(|bytes| bytes + object.len() as u64);
    }

    pub(crate) fn read_header(&self, name: &str) -> Result<Option<Header>> {
        read_header(&self.location, name, self.should_continue)
    }
}

pub(crate) fn random(store: &Store) -> Result<u128> {
    store
        .disk()
        .random()
        .map_err(SyncError::io(store.path(), "find a random number for"))
}

/// Returns the page that a change is made from. Page 1 has none, because each clone has its own
/// counters there.
fn base_page(base: Option<&Snapshot>, no: PageNo) -> Result<Cow<'_, [u8]>> {
    match base {
        Some(base) if (2..=base.page_count()).contains(&no.0) => Ok(base.page(no)?),
        _ => Ok(Cow::Borrowed(&[])),
    }
}

/// Returns the header of an object, or `None` if the origin does not have it.
pub(crate) fn read_header(
    location: &OriginLocation,
    name: &str,
    should_continue: ShouldContinue<'_>,
) -> Result<Option<Header>> {
    let bytes = match location
        .bucket
        .get_range(name, 0..HEADER as u64, should_continue)
    {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == Kind::NotFound => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    let header = Header::decode(&bytes).map_err(|why| location.bucket.unreadable(name, why))?;
    Ok(Some(header))
}

/// Fails unless `key` is the one with which the object of `header` is encrypted, if any.
pub(crate) fn check_key(url: &str, header: &Header, key: Option<&MasterKey>) -> Result<()> {
    // The id 0 stands for no encryption.
    if header.key_id == key.map_or(0, |key| key.id().0) {
        return Ok(());
    }
    let reason = if header.key_id == 0 {
        "is not encrypted, so it cannot be used with a key".to_owned()
    } else {
        format!(
            r#"is encrypted with key {}: name that key with the option {{"keyfile": "PATH"}}"#,
            KeyId(header.key_id)
        )
    };
    Err(SyncError::mismatch(url, reason))
}
