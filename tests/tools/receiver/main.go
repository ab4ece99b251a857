// A receiver of hooks for tests: `receiver ADDRESS KEY FILE`. It checks each request with the libraries of Standard Webhooks and
// CloudEvents, and appends the subject of each valid event to a file.
package main

import (
	"fmt"
	"io"
	"log"
	"net/http"
	"os"

	"github.com/cloudevents/sdk-go/v2/event"
	webhooks "github.com/standard-webhooks/standard-webhooks/libraries/go"
)

func read(verifier *webhooks.Webhook, request *http.Request) (string, error) {
	body, err := io.ReadAll(request.Body)
	if err != nil {
		return "", err
	}
	if err := verifier.Verify(body, request.Header); err != nil {
		return "", err
	}
	if found := request.Header.Get("Content-Type"); found != event.ApplicationCloudEventsJSON {
		return "", fmt.Errorf("the content type is %s", found)
	}
	var received event.Event
	if err := received.UnmarshalJSON(body); err != nil {
		return "", err
	}
	return received.Subject(), received.Validate()
}

func main() {
	verifier, err := webhooks.NewWebhook(os.Args[2])
	if err != nil {
		log.Fatal(err)
	}
	file, err := os.OpenFile(os.Args[3], os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o600)
	if err != nil {
		log.Fatal(err)
	}
	log.Fatal(http.ListenAndServe(os.Args[1], http.HandlerFunc(func(response http.ResponseWriter, request *http.Request) {
		subject, err := read(verifier, request)
		if err == nil {
			_, err = fmt.Fprintln(file, subject)
		}
		if err != nil {
			http.Error(response, err.Error(), http.StatusBadRequest)
		}
	})))
}
