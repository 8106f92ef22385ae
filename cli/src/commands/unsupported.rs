//! Docker flags that meshctl does not support. They are parsed as hidden flags, so that the error reports them as
//! unsupported instead of unknown.

use clap::Args;

use crate::error::CliError;

macro_rules! unsupported_flags {
    ($(#[$doc:meta])* $name:ident { $($field:ident = $flag:literal $(/ $alias:literal)?),* $(,)? } switches { $($switch:ident = $switch_flag:literal),* $(,)? }) => {
        $(#[$doc])*
        #[derive(Debug, Default, Args)]
        pub struct $name {
            $(#[arg(long = $flag, hide = true, value_name = "VALUE", allow_hyphen_values = true $(, short = $alias)?)] $field: Vec<String>,)*
            $(#[arg(long = $switch_flag, hide = true)] $switch: bool,)*
        }

        impl $name {
            /// Returns a usage error if any of the unsupported flags is set.
            pub fn check(&self) -> Result<(), CliError> {
                let given = [$((!self.$field.is_empty(), $flag),)* $((self.$switch, $switch_flag),)*];
                match given.iter().find(|(given, _)| *given) {
                    Some((_, flag)) => Err(CliError::Usage(format!(
                        "--{flag} is not supported (see --help for the supported flags)"
                    ))),
                    None => Ok(()),
                }
            }
        }
    };
}

unsupported_flags! {
    /// Unsupported flags of `service create` and `service update`.
    UnsupportedServiceFlags {
        isolation = "isolation", credential_spec = "credential-spec"
    } switches {}
}

unsupported_flags! {
    /// Unsupported flags of `network create`.
    UnsupportedNetworkFlags {
        aux_address = "aux-address", ipam_driver = "ipam-driver", ipam_opt = "ipam-opt",
        config_from = "config-from"
    } switches { ipv6 = "ipv6", config_only = "config-only" }
}

unsupported_flags! {
    /// Unsupported flags of `secret create` and `config create`.
    UnsupportedContentFlags { driver = "driver" / 'd' } switches {}
}
