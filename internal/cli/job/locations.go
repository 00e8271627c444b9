package job

import "github.com/spf13/cobra"

// LocationsTopic returns 'benchfs help locations'.
func LocationsTopic() *cobra.Command {
	return &cobra.Command{
		Use:   "locations",
		Short: "How to name S3 servers, Google Cloud Storage, Azure and others",
		Long: `Attach, stage and drain take LOCATION[:/DIR], where DIR is a directory in BenchFS.

Sources and destinations:
  PATH
  s3://BUCKET[/PREFIX][?SETTING,...]

S3 uses the variables and the profile of the aws command, unless the location
has its own settings:
  profile=NAME     credentials, server and region, whatever the variables say
  endpoint=URL     the server, or "aws" for Amazon; use with profile or anonymous
  region=NAME      if the server does not tell it
  anonymous        send no credentials
  requester-pays   accept the charges for requests and downloads

Sources only, which need rclone in PATH:
  gs://BUCKET[/PATH][?anonymous]   with Google's application default credentials
  az://CONTAINER[/PATH]            with RCLONE_AZUREBLOB_SAS_URL, or with
                                   RCLONE_AZUREBLOB_ACCOUNT and RCLONE_AZUREBLOB_KEY
  rclone://REMOTE[/PATH]           any remote that 'rclone config' has created

Examples:
  benchfs run --mount /tmp/$USER-fs \
    --attach 's3://open-data/v2?endpoint=aws,anonymous:/data' \
    --drain 's3://results/run7?profile=site:/out' -- srun ./train
  benchfs stage in 's3://papers/pdf?profile=lab,requester-pays:/papers'
  benchfs attach 'gs://open-data/images?anonymous:/images'
  benchfs stage in rclone://box/models/base:/model`,
	}
}
