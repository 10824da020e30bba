//! A checkpoint on its way to a node that the log is too short for. The packs that it has already are not sent.
//!
//! ```text
//!   leader: which packs do you have? ── numbers and SHA-256 ── these stay, and here are the others, and the manifest
//! ```

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::poll_fn;
use maniac_store::{Image, Store, StoreError, StoreId};
use ring::digest::{Context, SHA256};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tonic::{Status, Streaming};

use super::messages::{About, Nothing, Pack, Packs, Piece, Voted};
use super::path;
use super::peer::{Peer, unavailable};

fn describe(image: &Image, number: u32) -> Result<Pack, StoreError> {
    let mut digest = Context::new(&SHA256);
    image.pieces_of(number, &mut |_, bytes| {
        digest.update(bytes);
        Ok(())
    })?;
    Ok(Pack { number, digest: digest.finish().as_ref().to_vec() })
}

fn has(image: &Image, pack: &Pack) -> bool {
    describe(image, pack.number).is_ok_and(|own| own == *pack)
}

/// The packs of a node's newest checkpoint, as far as they can be read.
pub fn packs_of(store: &Arc<Store>) -> Packs {
    let Ok(Some(image)) = store.image() else { return Packs::default() };
    Packs { packs: image.packs().iter().filter_map(|number| describe(&image, *number).ok()).collect() }
}

pub async fn send(peer: &Peer, id: StoreId, mut about: About, image: Option<Image>) -> Result<Voted, Status> {
    // It reads all of them. If it dies meanwhile, the connection ends.
    let Packs { packs } = peer.ask(path::PACKS, Nothing {}, Duration::MAX).await?;
    let (sender, mut pieces) = mpsc::channel(4);
    // Whoever gets no whole checkpoint says so.
    drop(spawn_blocking(move || {
        let send =
            |piece| sender.blocking_send(piece).map_err(|_| StoreError::Interrupted { what: "sending a checkpoint" });
        about.there = packs.into_iter().filter(|pack| image.as_ref().is_some_and(|image| has(image, pack))).collect();
        let there: Vec<u32> = about.there.iter().map(|pack| pack.number).collect();
        send(Piece { about: Some(about), ..Piece::default() })?;
        let mut take = |pack, bytes: &[u8]| send(Piece { about: None, pack, bytes: bytes.to_vec() });
        image.map_or(Ok(()), |image| image.pieces(id, &there, &mut take))
    }));
    peer.send(path::CHECKPOINT, poll_fn(move |context| pieces.poll_recv(context))).await
}

/// The checkpoint that is made of the pieces that come, and of the packs that are `there`.
pub async fn receive(store: Arc<Store>, there: Vec<Pack>, mut pieces: Streaming<Piece>) -> Result<Image, Status> {
    let begin = move || {
        let mut incoming = store.incoming().map_err(unavailable)?;
        let own = store.image().ok().flatten();
        for pack in there {
            let own =
                own.as_ref().filter(|own| has(own, &pack)).ok_or_else(|| unavailable("a pack has gone meanwhile"))?;
            own.pieces_of(pack.number, &mut |pack, bytes| incoming.write(pack, bytes)).map_err(unavailable)?;
        }
        Ok::<_, Status>(incoming)
    };
    let mut incoming = spawn_blocking(begin).await.map_err(unavailable)??;
    while let Some(Piece { pack, bytes, .. }) = pieces.message().await? {
        incoming.write(pack, &bytes).map_err(unavailable)?;
    }
    incoming.finish().map_err(unavailable)
}
