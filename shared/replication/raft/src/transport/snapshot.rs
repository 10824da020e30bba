//! Transfers a checkpoint, as a Raft snapshot, to a follower that needs purged entries.
//!
//! The follower first lists its packs with their SHA-256 digests. The leader then sends only the
//! other packs and the manifest.

use std::sync::Arc;

use futures_util::stream::poll_fn;
use maniac_store::{CheckpointImage, Store, StoreError};
use ring::digest::{Context, SHA256};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tonic::{Status, Streaming};

use super::peer::{Peer, unavailable};
use super::proto::{Pack, PackList, SnapshotHeader, SnapshotPiece, VoteResponse};

/// How many pieces may be read ahead of the network.
const QUEUED_PIECES: usize = 4;

/// Returns a pack's number with the digest of its content.
fn describe(image: &CheckpointImage, number: u32) -> Result<Pack, StoreError> {
    let mut digest = Context::new(&SHA256);
    image.stream_pack(number, &mut |_, bytes| {
        digest.update(bytes);
        Ok(())
    })?;
    Ok(Pack {
        number,
        digest: digest.finish().as_ref().to_vec(),
    })
}

/// Returns true if the checkpoint has a pack with the same number and content.
fn has_pack(image: &CheckpointImage, pack: &Pack) -> bool {
    describe(image, pack.number).is_ok_and(|local| local == *pack)
}

/// Lists the readable packs of the store's latest checkpoint.
pub(crate) fn packs_of(store: &Arc<Store>) -> PackList {
    let Ok(Some(image)) = store.replication_source().checkpoint_image() else {
        // Without a readable checkpoint, the leader simply sends all packs.
        return PackList::default();
    };
    PackList {
        packs: image
            .packs()
            .iter()
            .filter_map(|number| describe(&image, *number).ok())
            .collect(),
    }
}

/// Sends the header, and then the manifest and those packs of `image` that the follower lacks.
pub(crate) async fn send(
    peer: &Peer,
    store: Arc<Store>,
    mut header: SnapshotHeader,
    image: Option<CheckpointImage>,
) -> Result<VoteResponse, Status> {
    // There is no timeout, because the follower hashes all its packs. Keep-alives detect a crash.
    let PackList { packs } = peer.packs().await?;
    let (sender, mut pieces) = mpsc::channel(QUEUED_PIECES);
    // If reading fails, the stream ends early and the follower rejects the incomplete snapshot.
    drop(spawn_blocking(move || {
        let send = |piece| {
            sender
                .blocking_send(piece)
                .map_err(|_| StoreError::Interrupted {
                    what: "sending a checkpoint",
                })
        };
        header.reused = packs
            .into_iter()
            .filter(|pack| image.as_ref().is_some_and(|image| has_pack(image, pack)))
            .collect();
        let reused: Vec<u32> = header.reused.iter().map(|pack| pack.number).collect();
        send(SnapshotPiece {
            header: Some(header),
            ..SnapshotPiece::default()
        })?;
        let mut send_piece = |pack, bytes: &[u8]| {
            send(SnapshotPiece {
                header: None,
                pack,
                bytes: bytes.to_vec(),
            })
        };
        let Some(image) = image else {
            return Ok(());
        };
        image
            .stream(store.log(), &reused, &mut send_piece)
            .inspect_err(|error| tracing::warn!(%error, "cannot send snapshot"))
    }));
    peer.send_snapshot(poll_fn(move |context| pieces.poll_recv(context)))
        .await
}

/// Assembles a checkpoint from the received pieces and the local packs in `reused`.
pub(crate) async fn receive(
    store: Arc<Store>,
    reused: Vec<Pack>,
    mut pieces: Streaming<SnapshotPiece>,
) -> Result<CheckpointImage, Status> {
    let begin = move || {
        let mut incoming = store
            .replication_target()
            .begin_receive()
            .map_err(unavailable)?;
        let local_image = store.replication_source().checkpoint_image().ok().flatten();
        for pack in reused {
            let local_image = local_image
                .as_ref()
                .filter(|local_image| has_pack(local_image, &pack))
                .ok_or_else(|| unavailable("a pack was removed during the snapshot transfer"))?;
            local_image
                .stream_pack(pack.number, &mut |pack, bytes| incoming.write(pack, bytes))
                .map_err(unavailable)?;
        }
        Ok::<_, Status>(incoming)
    };
    let mut incoming = spawn_blocking(begin).await.map_err(unavailable)??;
    while let Some(SnapshotPiece { pack, bytes, .. }) = pieces.message().await? {
        incoming.write(pack, &bytes).map_err(unavailable)?;
    }
    spawn_blocking(|| incoming.finish())
        .await
        .map_err(unavailable)?
        .map_err(unavailable)
}
