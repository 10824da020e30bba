//! Checks the structure of a database, at a cost that follows the size of each change.
//!
//! The b-trees, the overflow chains and the freelist form one tree below page 1. The check requires
//! that each page of that tree is valid in its role and has one parent.
//!
//! A change *opens* the pages whose references differ, and their ancestors. Their other children
//! become *loose*. A walk from page 1 then adopts each loose subtree without reading it.

use maniac_base::{PageNo, PageSource};
use maniac_sqlite_format::{Database, FormatError};

use crate::page_links::{Link, PageRole, checked_links, links};

const FIRST: PageNo = PageNo(1);
const NO_PARENT: PageNo = PageNo(0);
/// The parent of a loose page. SQLite has no page with this number.
const LOOSE: PageNo = PageNo(u32::MAX);
/// The offset of the number of free pages in the header.
const FREELIST_COUNT_OFFSET: usize = 36;
/// The roles in the order of their stored numbers, from 1. Higher numbers are overflow pages.
const ROLES: [PageRole; 6] = [
    PageRole::Schema,
    PageRole::Root,
    PageRole::Table,
    PageRole::Index,
    PageRole::FreeTrunk,
    PageRole::FreeLeaf,
];
const FIRST_OVERFLOW: u64 = ROLES.len() as u64 + 1;
/// The stored number of a page to which nothing refers.
const UNUSED: u64 = 0;

type Result<T> = std::result::Result<T, FormatError>;

#[derive(Clone, Copy, PartialEq)]
struct Node {
    parent: PageNo,
    role: PageRole,
}

impl Node {
    fn is_on_freelist(self) -> bool {
        matches!(self.role, PageRole::FreeTrunk | PageRole::FreeLeaf)
    }
}

/// The parent and the role of each page of a sound database, in 12 bytes a page. A database is
/// *sound* if its b-trees, overflow chains and freelist are well-formed.
#[derive(Default)]
pub(crate) struct Structure {
    /// Indexed by page number. A page to which nothing refers has no node.
    nodes: Vec<Option<Node>>,
    free_pages: u32,
    /// The pages that have become loose during the current change.
    loose: Vec<PageNo>,
}

/// Returns the number under which a role is stored.
fn role_number(role: PageRole) -> u64 {
    if let PageRole::Overflow(rest) = role {
        return FIRST_OVERFLOW + u64::from(rest);
    }
    let index = ROLES.iter().position(|other| *other == role);
    1 + index.expect("all roles are listed") as u64
}

impl Structure {
    /// Checks a whole database. `Malformed` means that it is corrupt.
    pub(crate) fn read(pages: &dyn PageSource) -> Result<Structure> {
        let mut structure = Structure::default();
        // `None` is a database without pages, which is trivially sound.
        if let Some(db) = Database::open(pages)? {
            structure.walk(&db, &db)?;
        }
        Ok(structure)
    }

    /// Moves from `old` to `new`, which differ at most in their sizes and in the `written` pages.
    /// After an error, the structure is undefined.
    pub(crate) fn advance(
        &mut self,
        old: &dyn PageSource,
        new: &dyn PageSource,
        written: impl Iterator<Item = PageNo>,
    ) -> Result<()> {
        let (old, new) = match (Database::open(old)?, Database::open(new)?) {
            (Some(old), Some(new)) if old.header().usable == new.header().usable => (old, new),
            _ => {
                // The two versions cannot be compared page by page, so check the new one in full.
                *self = Structure::read(new)?;
                return Ok(());
            }
        };

        // Page 1 has no parent. Making it loose lets `open_path` end there.
        self.loosen(FIRST, NO_PARENT);
        let truncated = (new.page_count()..old.page_count()).map(|before| PageNo(before + 1));
        for no in written.chain(truncated) {
            let Some(Node { role, .. }) = self.node(no) else {
                // Nothing referred to the page. If something does now, the walk checks it.
                continue;
            };
            // A page that is invalid in its old role may have been freed or reused, so treat it as
            // changed instead of as corrupt.
            if no.0 > new.page_count()
                || checked_links(&new, (no, role)).ok() != Some(links(&old, (no, role))?)
            {
                self.open_path(&old, no)?;
            }
        }
        self.walk(&old, &new)
    }

    /// Writes each run of pages that have the same role and parent. docs/format.md has the layout.
    pub(crate) fn encode(&self, page_count: u32, mut write: impl FnMut(u64)) {
        let nodes = self.nodes.get(1..=page_count as usize).unwrap_or_default();
        for run in nodes.chunk_by(PartialEq::eq) {
            let node = run[0];
            let role = node.map_or(UNUSED, |node| role_number(node.role));
            // The lowest bit says whether the length of the run follows.
            let has_length = run.len() > 1;
            write((role << 1) | u64::from(has_length));
            if has_length {
                write(run.len() as u64);
            }
            if let Some(node) = node {
                write(node.parent.0.into());
            }
        }
    }

    /// Reverses [`Structure::encode`]. Returns `None` if a number is missing or too large.
    pub(crate) fn decode(
        page_count: u32,
        mut read: impl FnMut() -> Option<u64>,
    ) -> Option<Structure> {
        let mut structure = Structure {
            nodes: vec![None; page_count as usize + 1],
            ..Structure::default()
        };
        let mut rest = &mut structure.nodes[1..];
        while !rest.is_empty() {
            // Each run of equal nodes starts with a tag. Its lowest bit says that a length follows,
            // and the other bits are the role.
            let tag = read()?;
            let length = if tag & 1 == 0 {
                1
            } else {
                u32::try_from(read()?).ok()?
            };
            let run = rest.split_off_mut(..length as usize)?;
            let role = match tag >> 1 {
                UNUSED => continue,
                number @ 1..FIRST_OVERFLOW => ROLES[number as usize - 1],
                number => PageRole::Overflow((number - FIRST_OVERFLOW).try_into().ok()?),
            };
            let node = Node {
                parent: PageNo(read()?.try_into().ok()?),
                role,
            };
            run.fill(Some(node));
            if node.is_on_freelist() {
                structure.free_pages += length;
            }
        }
        Some(structure)
    }

    /// Returns true for a leaf of the freelist, whose content is irrelevant.
    pub(crate) fn is_free(&self, no: PageNo) -> bool {
        self.node(no)
            .is_some_and(|node| node.role == PageRole::FreeLeaf)
    }

    fn node(&self, no: PageNo) -> Option<Node> {
        self.nodes.get(no.0 as usize).copied().flatten()
    }

    fn set(&mut self, no: PageNo, node: Option<Node>) {
        let free = |node: Option<Node>| u32::from(node.is_some_and(Node::is_on_freelist));
        self.free_pages = self.free_pages + free(node) - free(self.node(no));
        self.nodes[no.0 as usize] = node;
    }

    /// Marks a page as loose, if `parent` is still its parent.
    fn loosen(&mut self, no: PageNo, parent: PageNo) {
        if let Some(node) = self.node(no)
            && node.parent == parent
        {
            self.set(
                no,
                Some(Node {
                    parent: LOOSE,
                    ..node
                }),
            );
            self.loose.push(no);
        }
    }

    /// Opens a page and its ancestors, up to a loose one. Fails without one, because the page is
    /// then in use.
    fn open_path(&mut self, old: &Database<'_>, no: PageNo) -> Result<()> {
        let mut path = Vec::new();
        let mut next = no;
        while next != LOOSE {
            // A path with more pages than the database has is a cycle.
            let node = match self.node(next) {
                Some(node) if path.len() < self.nodes.len() => node,
                // The 0 is the byte offset in the page that the error names.
                _ => return Err(FormatError::malformed(no, 0, "the page is used twice")),
            };
            path.push((next, node.role));
            next = node.parent;
        }
        for (no, role) in path {
            self.set(no, None);
            for (child, _) in links(old, (no, role))? {
                self.loosen(child, no);
            }
        }
        Ok(())
    }

    /// Adopts or checks all pages that `new` uses, and forgets those that stay loose.
    fn walk(&mut self, old: &Database<'_>, new: &Database<'_>) -> Result<()> {
        self.nodes
            .resize(self.nodes.len().max(new.page_count() as usize + 1), None);
        let mut pending: Vec<(PageNo, Link)> = vec![(NO_PARENT, (FIRST, PageRole::Schema))];
        while let Some((parent, (no, role))) = pending.pop() {
            if no.0 == 0 || no.0 > new.page_count() {
                return Err(FormatError::malformed(
                    parent,
                    0,
                    "refers to a page outside the database",
                ));
            }
            // A loose page in its old role is adopted without reading it. Any other is checked.
            let old_node = self.node(no);
            let is_adopted = old_node.is_some_and(|node| node.parent == LOOSE && node.role == role);
            if !is_adopted {
                // The page had another parent or role, so detach it. That fails if it is in use.
                if old_node.is_some() {
                    self.open_path(old, no)?;
                }
                // Push the links in reverse, so that a b-tree is read in key order.
                pending.extend(
                    checked_links(new, (no, role))?
                        .into_iter()
                        .rev()
                        .map(|link| (no, link)),
                );
            }
            self.set(no, Some(Node { parent, role }));
        }

        // Nothing refers to the pages that are still loose, so forget them.
        while let Some(no) = self.loose.pop() {
            if self.node(no).is_some_and(|node| node.parent == LOOSE) {
                self.open_path(old, no)?;
            }
        }

        if self.free_pages == new.header().freelist_count {
            Ok(())
        } else {
            Err(FormatError::malformed(
                FIRST,
                FREELIST_COUNT_OFFSET,
                "the freelist has another length",
            ))
        }
    }
}
