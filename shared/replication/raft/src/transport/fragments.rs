//! Carries messages of any size over a gRPC stream, in fragments that never stall a connection.

use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt};
use prost::Message;
use prost::bytes::Bytes;
use tonic::{Status, Streaming};

use super::proto::Fragment;
use crate::runtime::blocking_if_large;

const FRAGMENT_BYTES: usize = 1 << 20;

/// The messages of a stream, up to its end or its first error.
pub(crate) type Messages<M> = BoxStream<'static, Result<M, Status>>;

/// Encodes a message as fragments. An empty message still has one.
pub(crate) fn split<M: Message>(message: M) -> impl Stream<Item = Fragment> + Send + use<M> {
    let mut rest = Bytes::from(blocking_if_large(message.encoded_len(), move || {
        message.encode_to_vec()
    }));
    let count = rest.len().div_ceil(FRAGMENT_BYTES).max(1);
    stream::iter((0..count).map(move |_| {
        let bytes = rest.split_to(rest.len().min(FRAGMENT_BYTES));
        Fragment {
            bytes,
            continues: !rest.is_empty(),
        }
    }))
}

pub(crate) fn split_all<M: Message + 'static>(messages: Messages<M>) -> Messages<Fragment> {
    let to_fragments = |message: Result<M, Status>| match message {
        Ok(message) => split(message).map(Ok).left_stream(),
        Err(status) => stream::iter([Err(status)]).right_stream(),
    };
    messages.flat_map(to_fragments).boxed()
}

/// Reassembles and decodes the messages of a stream of fragments.
pub(crate) fn join<M: Message + Default + 'static>(fragments: Streaming<Fragment>) -> Messages<M> {
    let next = |mut fragments: Streaming<Fragment>| async move {
        let mut whole = Vec::new();
        while let Some(Fragment { bytes, continues }) = fragments.message().await? {
            whole
                .try_reserve(bytes.len())
                .map_err(|error| Status::resource_exhausted(error.to_string()))?;
            whole.extend_from_slice(&bytes);
            if !continues {
                let message = blocking_if_large(whole.len(), move || M::decode(Bytes::from(whole)))
                    .map_err(|error| Status::invalid_argument(error.to_string()))?;
                return Ok(Some((message, fragments)));
            }
        }
        // The stream has ended. An incomplete last message is dropped.
        Ok(None)
    };
    stream::try_unfold(fragments, next).boxed()
}
