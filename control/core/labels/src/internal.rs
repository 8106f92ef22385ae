//! The labels that meshd sets for its own use. Users cannot set them.

macro_rules! internal {
    ($($(#[doc = $doc:literal])+ $constant:ident = $key:literal;)*) => {
        $($(#[doc = $doc])+ pub const $constant: &str = $key;)*

        /// The key and the purpose of each internal label. A key that ends with a dot is a prefix.
        pub const INTERNAL: &[(&str, &str)] = &[$(($constant, concat!($($doc),+))),*];
    };
}

internal! {
    /// Marks the service and the sandbox task through which a standalone container is attached to overlay networks. Its
    /// value is the container's name.
    ATTACHMENT = "mesh.attachment";

    /// Marks a volume whose metadata file is corrupt. It replaces the volume's own labels, and its value is the error
    /// message.
    CORRUPT = "mesh.corrupt";

    /// Marks a container in a Docker Engine as managed by meshd. Its value is the `docker` subdirectory of the node's
    /// data directory.
    DATA_DIR = "mesh.data-dir";

    /// Stores a network's `encrypted` option. That option enables encryption between nodes.
    ENCRYPTED = "mesh.encrypted";

    /// Records which meshd binary a built-in image contains, so that an outdated image can be detected. Its value is
    /// the name of the directory from which the image was imported.
    LAYER = "mesh.layer";

    /// Marks the temporary service, task, secrets and configs of `meshctl stack run`. Its value is `STACK/SERVICE`.
    ONE_OFF = "mesh.one-off";

    /// Marks a container spec in which the client disabled SELinux with the `Privileges` field. The API then reports
    /// the setting in that field.
    SELINUX_IN_FIELD = "mesh.selinux-in-privileges";

    /// Stores a copy of one service label in a task, for use in templates. The service label `KEY` is stored as
    /// `mesh.service-label.KEY`.
    SERVICE_LABEL_PREFIX = "mesh.service-label.";

    /// Marks the secret that holds the variables of `meshctl stack env`. Its value is the stack's name.
    STACK_VARIABLES = "mesh.stack-variables";

    /// Marks a volume that new tasks must not mount. The value is `moving` during a volume move, and `stale` for a copy
    /// that a move has left behind.
    STALE = "mesh.stale";

    /// Stores the template driver of a secret or config. A secret or config with this label is rendered as a template
    /// for each task.
    TEMPLATE = "mesh.template";
}

pub(crate) fn is_internal(key: &str) -> bool {
    INTERNAL
        .iter()
        .any(|(known, _)| key == *known || (known.ends_with('.') && key.starts_with(known)))
}
