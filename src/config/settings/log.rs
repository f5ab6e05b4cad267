//! The `[log]` settings: log output.

use crate::config::LogFormat;
use crate::config::declare::settings;

settings! {
    /// Log output on standard error.
    #[command(next_help_heading = "Global options")]
    log: LogSettings {
        /// Log level, or a filter such as info,zmesh=debug
        /// [default: info for serve, otherwise warn].
        ///
        /// Levels are off, error, warn, info, debug and trace. debug and trace reduce throughput.
        #[arg(id = "level", long = "log-level", env = "ZMESH_LOG", value_name = "FILTER")]
        #[arg(global = true)]
        level: String = "info".to_owned();

        /// Format of log output [default: text].
        #[arg(id = "format", long = "log-format", env = "ZMESH_LOG_FORMAT", value_name = "FORMAT")]
        #[arg(global = true)]
        format: LogFormat = LogFormat::Text;
    }
}
