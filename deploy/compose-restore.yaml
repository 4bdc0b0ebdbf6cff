# `make restore` adds this file to compose.yaml. Only n1 reads the backup.

x-restore: &restore
  KVD_RESTORE_FROM: ${NEZHA_BACKUP_URL:-/backup}
  KVD_RESTORE_AT:
  KVD_RESTORE_POSTPONE_DEADLINES:
  KVD_RESTORE_REVISION:

services:
  n1:
    environment:
      <<: *restore
      AWS_ACCESS_KEY_ID:
      AWS_SECRET_ACCESS_KEY:
      AWS_SESSION_TOKEN:
      AWS_REGION:
      AWS_ENDPOINT:
      AWS_ALLOW_HTTP:
      AWS_TIMEOUT:
    volumes: ["${NEZHA_BACKUP_FOLDER:-/dev/null}:/backup:ro"]
  n2: {environment: *restore}
  n3: {environment: *restore}
