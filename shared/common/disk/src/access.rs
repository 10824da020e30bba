//! The owner and the permissions of a file, and what they allow of its copies.

/// The owner, the group and the permission bits of a file or directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Access {
    /// The id of the owner.
    pub user: u32,
    /// The id of the group.
    pub group: u32,
    /// The nine permission bits, such as `0o640`.
    pub mode: u32,
}

impl Access {
    /// Returns the same owner, with permissions for no other user.
    pub fn private(self) -> Access {
        Access {
            mode: 0o600,
            ..self
        }
    }

    /// Returns true if every user may read.
    pub fn is_public(self) -> bool {
        self.mode & 0o044 == 0o044
    }

    /// Returns the mode for a copy that has `group`. If that is another group, its members and all
    /// other users get only what both classes have in the source.
    pub(crate) fn mode_for(self, group: u32) -> u32 {
        if group == self.group {
            return self.mode;
        }
        // These are the bits that both the group and the other users have.
        let common = (self.mode >> 3) & self.mode & 0o007;
        (self.mode & 0o700) | (common << 3) | common
    }

    /// Returns the permission bits of the classes that may not read a copy that has `group`.
    pub(crate) fn forbidden_for(self, group: u32) -> u32 {
        // The two masks select the group and the other users. `0o044` has their read bits.
        [0o070, 0o007]
            .into_iter()
            .filter(|class| self.mode_for(group) & class & 0o044 == 0)
            .sum()
    }

    /// Removes the permissions of the users who cannot enter an enclosing directory.
    pub(crate) fn inside(self, directory: Access) -> Access {
        // The first part is who may enter the directory, and the second who may read the file.
        match (directory.mode & 0o011, self.mode & 0o044) {
            // Everyone may enter.
            (0o011, _) => self,
            // Everyone may read, but only the directory's group may enter.
            (0o010, 0o044) => Access {
                group: directory.group,
                mode: self.mode_for(directory.group) & 0o770,
                ..self
            },
            (0o010, _) if directory.group == self.group => Access {
                mode: self.mode & 0o770,
                ..self
            },
            // Otherwise keep only the owner's permissions.
            _ => Access {
                mode: self.mode & 0o700,
                ..self
            },
        }
    }
}
