// A client that follows Retry-After: up to five attempts, and no wait of more than two minutes.
// Run it with Go 1.21 or newer: go run retry.go URL KEY
package main

import (
	"fmt"
	"log"
	"net/http"
	"os"
	"strconv"
	"time"
)

func get(url, key string) (*http.Response, error) {
	request, err := http.NewRequest("GET", url, nil)
	if err != nil {
		return nil, err
	}
	request.Header.Set("X-API-Key", key)
	for attempt := 1; ; attempt++ {
		response, err := http.DefaultClient.Do(request)
		if err != nil || (response.StatusCode != 429 && response.StatusCode != 503) {
			return response, err
		}
		seconds, _ := strconv.Atoi(response.Header.Get("Retry-After"))
		if attempt == 5 || seconds > 120 {
			return response, nil
		}
		response.Body.Close()
		time.Sleep(time.Duration(max(seconds, 1)) * time.Second)
	}
}

func main() {
	response, err := get(os.Args[1], os.Args[2])
	if err != nil {
		log.Fatal(err)
	}
	defer response.Body.Close()
	fmt.Println(response.StatusCode)
}
