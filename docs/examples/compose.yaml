# Ollama and its sidecar on a GPU machine, with no published port. On the server, run:
#
#   pontoon publish llm --api openai --models auto
#
# Then, here:
#
#   PONTOON_WORKER_TOKEN=... docker compose up --detach
#   docker compose exec ollama ollama pull smollm2:135m
#
# docs/get-started/2-install.md shows how to load Pontoon's image.
services:
  ollama:
    image: docker.io/ollama/ollama
    restart: unless-stopped
    volumes:
      - models:/root/.ollama
    deploy:
      resources:
        reservations:
          devices:
            - { driver: nvidia, count: all, capabilities: [gpu] }

  sidecar:
    image: localhost/pontoon:0.10.0
    command: sidecar --worker ollama:11434
    environment:
      PONTOON_WORKER_TOKEN: ${PONTOON_WORKER_TOKEN:?set it to the token that pontoon publish has printed}
      STATE_DIRECTORY: /var/lib/pontoon
    volumes:
      - sidecar:/var/lib/pontoon
    read_only: true
    restart: unless-stopped
    # Longer than --drain-timeout, so that calls in flight finish.
    stop_grace_period: 330s
    # Compose then stops the sidecar before the worker.
    depends_on: [ollama]

volumes:
  models:
  sidecar:
